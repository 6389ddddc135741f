# Source: structlearn
# Table: speed-ups over AdamW in pre-training
# Data: FineWeb
# Cost: 1,050 GPU-hours, estimated as 4.7e20 FLOPs at 125 TFLOP/s (40 % of an A100's peak), and 680 GB of disk space
#
# Llamas of three sizes train for four lengths. No GPU has run this file, so rehearse it first.
# `paper --baseline variant=AdamW --against tokens` writes speedup_finished.tex, and draws the loss against compute.
# A method that beats AdamW's longest run gets only a lower bound there.
#
# The data are the shards of llm.c and modded-nanogpt, with 100 million of GPT-2's tokens each. Put
# fineweb_val_000000.bin and at least 81 files fineweb_train_*.bin (16 GB) into data/fineweb. Then no token repeats.
#
# The cost of a token is 6 FLOPs for each weight outside the token embedding, and 12 x layers x embedding x length:
#     parameters          77M      162M     305M     together
#     FLOPs for a token   0.36e9   0.85e9   1.72e9   2.93e9
# Each size trains on 160e9 tokens:
#     3 seeds x (9.4e9 + 9.4e9 + 8e9) for AdamW, Muon and auto. The four lengths share their beginnings, or each
#         of these numbers would be 15e9.
#     40 trials x 2e9, if the climbs of AdamW and Muon take 20 each. Their limit is 55.
# Evaluations, compilation and the optimizers' own steps come on top. `--only model.embedding=512` costs an eighth.
#
# The largest size should need under 50 GB: 20 for a batch's logits, 22 for its other activations, and 5 for weights,
# gradients and AdamW. On a smaller GPU, halve both batch sizes and double `accumulate`.
#
# The 12 final runs of each method have 6.5e9 parameters together. All 36 keep about 680 GB of checkpoints:
#                             AdamW   Muon   auto
#     bytes for a parameter   12      10     20
#     checkpoints of a run    3       3      2
# A run in training needs one more, of up to 6.5 GB. `clean` leaves each finished run its last one, 270 GB in all.
#
# Each run has one GPU, so the longest takes 31 hours. Every further rank adds its own batches to a step. To train on
# eight GPUs at the same batch, divide `accumulate` by eight. `mem_gb` counts for a whole node, so multiply that:
#     --resources.ranks 8 --accumulate 2 --sweep.fallback_resources.mem_gb 256
# If a node has four GPUs, add --resources.nodes 2. Choose before you submit, since other ranks make other runs.
run_dir: runs/pretraining
data: {name: tokens, root: data/fineweb/fineweb_train_*.bin, length: 1024, vocab_size: 50304, batch_size: 32}
accumulate: 16   # 524,288 tokens a step
model: {name: llama}
optimizer: {name: adamw, lr: 0.002, betas: [0.9, 0.95], weight_decay: 0.1, decay: weights, clip_norm: 1}
schedule: {name: wsd, warmup_steps: 500}
evaluation:
  samples: 10240     # the first 10,485,760 tokens, as in those projects
  batch_size: 32
  every_steps: 500   # equal for all lengths, so that a shared beginning changes no curve
checkpoint: {every_steps: 250}   # every half hour for the largest size on one A100
record: {every_steps: 1}   # for `paper --curve loss` and `--curve gradient_norm`
answer: last
compute: {precision: bfloat16, compile: true}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 4, mem_gb: 32, timeout_min: 240}   # a site preset comes first
  seeds: 3
  zip:
    model.embedding: [512, 768, 1024]
    model.layers: [8, 12, 16]
    model.heads: [8, 12, 16]
  grid:
    tokens: [1e9, 2e9, 4e9, 8e9]
  tuning: {proxy: {tokens: 2e9}, keep_models: false}   # each size has its own winner, for all its lengths
  variants:
    AdamW: {tune: [optimizer.lr, optimizer.weight_decay]}
    Muon:   # for the blocks' matrices
      extends: AdamW   # the embedding, the norms and the output layer take its tuned rate and weight decay
      optimizer.groups: [{match: "*.branch", ndim: 2, name: "torch.optim:Muon", lr: 0.01, weight_decay: 0.1}]
      tune: [optimizer.groups.0.lr, optimizer.groups.0.weight_decay]
    auto: {optimizer: {name: auto}, schedule: {name: constant}}
    # Mine:
    #   optimizer: {name: "mine:Optimizer", lr: 0.002, weight_decay: 0.1, clip_norm: 1}
    #   tune: [optimizer.lr, optimizer.weight_decay]
