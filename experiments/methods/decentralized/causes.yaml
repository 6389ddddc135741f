# Why does AdamW lag under local SGD on eight ranks? Each variant changes one thing of the study's runs.
run_dir: runs/causes
steps: 600
evaluation: {every_steps: 200}
answer: last
data: {name: fashion-mnist, batch_size: 32, partition: {name: dirichlet, alpha: 0.1}}
model: {name: cnn, channels: [8, 16], kernels: [3, 3], pool: 2, hidden: [64]}
optimizer: {name: adamw, lr: 0.01}
schedule: {name: cosine, warmup_fraction: 0.05}
exchange: {name: local_sgd}
resources: {ranks: 8}
sweep:
  seeds: 3
  variants:
    Equal data: {data: {partition: {name: random}}}
    No delay: {exchange: {delay: 0}}
