# Source: Wolinski 2020
# Table: table 2.1
# Data: Penn Treebank
# Cost: 45 GPU-hours, estimated as 39 million steps of 4 ms on an A100, if runs stop after about 300 epochs
#
# Alrao against tuned SGD and default Adam, on an LSTM that predicts characters. The source's loss is in bits, so the
# table is `paper --score test_accuracy,test_bits_per_token`.
# The folder has ptb.train.txt, ptb.valid.txt and ptb.test.txt, from the folder data of
# http://www.fit.vutbr.cz/~imikolov/rnnlm/simple-examples.tgz
# The source leaves open: how SGD's rate is chosen (by the validation loss of three seeds); momentum, weight decay and
# clipping (none); the initial weights (torch's); the number of segments in which a text is evaluated (10).
# We follow the source's text. The authors' script also clips the gradient at 0.25 (`clip_norm` here), has dropout
# before each LSTM layer, and draws the embedding from [-0.1, 0.1].
run_dir: runs/wolinski-alrao-ptb
epochs: 1000   # a limit; early stopping ends a run
early_stopping: {patience: 20, min_delta: 0}
monitor: valid_loss
answer: best
data: {name: text, root: data/ptb, batch_size: 20, length: 70, carry: true}
model: {name: lstm, layers: 2, hidden: 100, embedding: 100, dropout: 0.2, initialisation: torch}
metrics: [bits_per_token]
evaluation: {batch_size: 10}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 5
  tuning: {seeds: 3}
  published: wolinski-alrao-ptb.csv
  variants:
    SGD:
      optimizer: {name: sgd, momentum: 0, weight_decay: 0, clip_norm: null}
      tune: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
    Adam:
      optimizer: {name: adam, lr: 0.001, betas: [0.9, 0.999], weight_decay: 0, clip_norm: null}
    Alrao:
      optimizer:
        {name: alrao, lr_min: 1.0e-5, lr_max: 10, heads: 10, theta: 0.999, per: batch, momentum: 0,
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   tune: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
