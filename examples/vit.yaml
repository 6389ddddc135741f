# A small vision transformer on the embedded digits, pruned to a quarter of its FLOPs: heads, hidden units, width and blocks.
run_dir: runs/vit
epochs: 10
data: {name: digits}
model: {name: vit}
optimizer: {name: auto}
pruning: {name: budget, flops: 0.25}
