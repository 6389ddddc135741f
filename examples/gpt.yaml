# A small GPT for characters. data/text holds train.txt, valid.txt and test.txt: any text, cut in three.
run_dir: runs/gpt
steps: 2000
data: {name: text, root: data/text, length: 64, batch_size: 16}
model: {name: gpt}
optimizer: {name: auto}
