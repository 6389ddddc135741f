# Fine-tune DistilBERT on padded batches, and keep the epoch with the best F1.
run_dir: runs/distilbert
epochs: 3
data:
  name: "distilbert:load"
  path: data/shakespeare.txt
  tokenizer: distilbert/distilbert-base-uncased
  collate: pad
  batch_size: 8
model:
  name: "transformers:AutoModelForSequenceClassification.from_pretrained"
  pretrained_model_name_or_path: distilbert/distilbert-base-uncased
optimizer: {name: auto, clip_norm: 1.0}
metrics: [f1]
monitor: valid_f1
