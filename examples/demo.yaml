# The embedded digits, two ranks, one network: a few seconds.
run_dir: runs/demo
epochs: 12
data: {name: digits, batch_size: 16}
model: {name: mlp, widths: [256, 256]}
optimizer: {name: auto}          # no learning rate, no schedule
exchange: {name: gossip, rho: 0.1}
compute: {share_devices: true}   # on a machine with one GPU
