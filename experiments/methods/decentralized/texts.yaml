# Four ranks train a small GPT on bytes, and each has another text. run.sh says what the folder `texts` must hold.
run_dir: runs/texts
steps: 400   # of each rank
evaluation: {every_steps: 200}
answer: last
data: {name: "texts:windows", folder: texts, length: 32, count: 8000, batch_size: 8, partition: {name: "texts:by_text"}}
model: {name: gpt, embedding: 48, layers: 1, heads: 2}
resources: {ranks: 4}
sweep:
  seeds: 3
  variants:
    All-reduce, auto: {}
    Local SGD, auto: {exchange: {name: local_sgd}}
    Asynchronous mean, auto: {exchange: {name: async_mean}}
    Gossip, auto: {exchange: {name: gossip}}
    Uncorrected local SGD, auto: {exchange: {name: local_sgd, correction: false}}
