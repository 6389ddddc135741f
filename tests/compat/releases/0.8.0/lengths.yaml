run_dir: lengths
data: {name: tokens, root: corpus/train.bin, dtype: uint8, vocab_size: 16, length: 16, batch_size: 4}
model: {name: llama, embedding: 8, layers: 1, heads: 2, kv_heads: 1}
optimizer: {name: "stop:AdamW", lr: 0.03}
schedule: {name: wsd, warmup_steps: 2}
evaluation: {samples: 8, every_steps: 5}
answer: last
sweep: {grid: {tokens: [640, 1280, 1920]}}
