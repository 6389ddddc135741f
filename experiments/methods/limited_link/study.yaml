# Submit it inside a limited link, as README.md shows. data/ must have mnist/ and shakespeare.txt.
run_dir: runs/limited_link
steps: 320   # of each rank
evaluation: {every_steps: 40, samples: 2000}
answer: last
schedule: {name: cosine, warmup_fraction: 0.05}
callbacks: [{name: "decentralized:Pace", seconds: 0.02, slowdown: 4}]
resources: {ranks: 4}
sweep:
  seeds: 3
  zip:
    data:
      - {name: "tasks:numbers", root: data/mnist, batch_size: 32}
      - {name: text, root: data/shakespeare.txt, length: 16, carry: false, batch_size: 16}
    model:
      - {name: "tasks:reader"}
      - {name: lstm, embedding: 32, hidden: 110, layers: 1, dropout: 0}
  grid:
    callbacks.0.slowdown: [1, 4]
    exchange: [{name: sync}, {name: local_sgd}, {name: gossip}, {name: async_mean}]
  tuning: {proxy: {callbacks.0.slowdown: 4}}   # the rate for the slow rank also serves for equal ranks
  variants:
    SGD: {optimizer: {name: sgd, momentum: 0.9}, tune: {optimizer.lr: [0.25, 0.5, 1, 2, 4, 8]}}
    AdamW: {optimizer: {name: adamw}, tune: {optimizer.lr: [0.01, 0.02, 0.04, 0.08, 0.16]}}
    auto: {optimizer: {name: auto}, schedule: {name: constant}}
