# Source: structlearn
# Table: nine optimizers on five workloads
# Data: Fashion-MNIST, Tiny Shakespeare
# Cost: 3 CPU-hours, measured on a 2 GHz Xeon; one added variant takes about a tenth of that
#
# Our benchmark of optimizers. Its published values are our own results, so you need to train only your method.
# Add it at the end of this file, and run:
#     structlearn submit optimizers.yaml --cluster local --only variant=Mine
# Then `paper --columns model` makes the table.
# The published values have no times, since those hold only for our machine. For speed-ups, train a baseline too
# (`--only variant=Mine,AdamW`), and give `paper` the options `--baseline variant=AdamW --x train_seconds`.
#
# Muon, SOAP, Schedule-Free, Prodigy and SPlus need these packages, which we used with torch 2.13.0:
#     pip install pytorch_optimizer==4.1.2 schedulefree==1.4.1 prodigyopt==1.1.2
# `structlearn data` says where to get Fashion-MNIST. Save this text as data/shakespeare.txt:
#     https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
# The Llama predicts its words. This program numbers the 1,999 most frequent ones, and gives all others the id 0:
#     import collections, re, numpy
#     words = re.findall(r"[a-z']+|[^a-z'\s]|\n", open("data/shakespeare.txt").read().lower())
#     ids = {word: i for i, (word, _) in enumerate(collections.Counter(words).most_common(1999), start=1)}
#     numpy.array([ids.get(word, 0) for word in words], "<u2").tofile("data/shakespeare_words.bin")
#
# No workload is new to `auto`: it was developed on these five, among others.
#
# For a GPU, add `resources: {gpus_per_rank: 1}`, give each model `width: 8`, multiply the batch sizes by 8, and use
# larger data, such as cifar10 and a text of 100 MB. Set `steps: 10000`, and Schedule-Free's `warmup_steps: 500`. Delete
# `evaluation.samples`, SPlus's `ema_rate` and `inverse_steps`, and `published`, which holds only for these workloads.
run_dir: runs/optimizers
steps: 600
monitor: valid_loss
answer: last
schedule: {name: linear, warmup_fraction: 0.05}
evaluation: {subset: random}   # each seed draws the scored samples, also of a text, as for the published values
sweep:
  seeds: 3
  published: optimizers.csv
  zip:
    model:
      - {name: mlp, widths: [96, 96]}
      - {name: cnn, channels: [8, 16, 32], kernels: [3, 3, 3], pool: 2, hidden: [], norm: batch}
      - {name: gpt, embedding: 48, layers: 2}
      - {name: lstm, embedding: 32, hidden: 96, layers: 1, dropout: 0}
      - {name: llama, embedding: 48, layers: 1, heads: 3}
    data:
      - {name: fashion-mnist, batch_size: 128}
      - {name: fashion-mnist, batch_size: 48}
      - {name: text, root: data/shakespeare.txt, length: 32, batch_size: 16}
      - {name: text, root: data/shakespeare.txt, length: 32, batch_size: 16, carry: false}
      - {name: tokens, root: data/shakespeare_words.bin, length: 32, batch_size: 8}
    evaluation.samples: [5000, 1500, 400, 400, 200]
  variants:   # the value of a tuned key is only the start of its climb
    SGD:
      optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4, clip_norm: 1}
      tune: [optimizer.lr]
    AdamW:
      optimizer: {name: adamw, lr: 0.003, betas: [0.9, 0.99], weight_decay: 0.01, decay: weights, clip_norm: 1}
      tune: [optimizer.lr, optimizer.weight_decay]
    Muon:   # AdamW trains the vectors, the embeddings, the first convolution and the output layer
      optimizer:
        name: "pytorch_optimizer:Muon"
        lr: 0.02
        weight_decay: 0.01
        adamw_lr: 0.01
        adamw_wd: 0.01
        clip_norm: 1
        groups:
          - {ndim: 1, use_muon: false}
          - {match: "features.[1-9]*weight*", use_muon: true}
          - {use_muon: false}
      tune: [optimizer.lr, optimizer.adamw_lr]
    SOAP:   # with large vocabularies, SOAP and SPlus do not rotate that axis; the limits do the same for our Llama
      optimizer: {name: "pytorch_optimizer:SOAP", lr: 0.006, weight_decay: 0.01, max_precondition_dim: 1000, clip_norm: 1}
      tune: [optimizer.lr]
    Schedule-Free:   # AdamW with a warm-up of its own, and an average in place of the decay
      optimizer: {name: "schedulefree:AdamWScheduleFree", lr: 0.01, warmup_steps: 30, weight_decay: 0.01, clip_norm: 1}
      schedule: {name: constant}
      tune: [optimizer.lr]
    Prodigy:   # its authors advise a cosine, and to keep lr at 1 and change d_coef instead
      optimizer: {name: "prodigyopt:Prodigy", d_coef: 1.0, weight_decay: 0.01, clip_norm: 1}
      schedule: {name: cosine}
      tune: [optimizer.d_coef]
    SPlus:   # its defaults average over 1,000 steps and renew the bases every 100, which suits longer runs
      optimizer: {name: "pytorch_optimizer:SPlus", lr: 0.5, ema_rate: 0.97, inverse_steps: 20, max_dim: 1000, clip_norm: 1}
      tune: [optimizer.lr]
    Alrao: {optimizer: {name: alrao}}
    auto: {optimizer: {name: auto}, schedule: {name: constant}}
    # Mine: {optimizer: {name: "mine:Optimizer", clip_norm: 1}, tune: [optimizer.lr]}
