# Fine-tune distilgpt2 for a number of steps, with a cosine schedule by step.
run_dir: runs/distilgpt2
steps: 60
evaluation: {every_steps: 20, samples: 32}
data:
  name: "distilgpt2:load"
  path: data/shakespeare.txt
  tokenizer: distilbert/distilgpt2
  batch_size: 2
model:
  name: "transformers:AutoModelForCausalLM.from_pretrained"
  pretrained_model_name_or_path: distilbert/distilgpt2
optimizer: {name: adamw, lr: 1.0e-4, clip_norm: 1.0}
schedule: {name: cosine, warmup_steps: 5}
metrics: [perplexity]
monitor: valid_perplexity
