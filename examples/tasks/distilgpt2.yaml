# Fine-tune distilgpt2 for a number of steps.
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
optimizer: {name: auto, clip_norm: 1.0}
metrics: [perplexity]
monitor: valid_perplexity
