# Worlds of compressed gossip. The keys are explained in small.yaml.
runs: 40
worlds_a_start: 40
ranks: [2, 6]             # with six, not every pair are neighbors
deadline_s: 120
compress: [sign, sign, int8, bf16]
rho: [0.1, 1.0]
numbers: [8, 50000]
large: 500000
slices: [1]
payload: [float32]
peers: [uniform, uniform, ring]
momentum: [keep]
progress: [thread, inline]
consensus_every: [null, 1, 7, 20]
epochs: [1, 2]
steps: [5, 40]
every: [null, 3, 8, 20]
pace_s: [0.0001, 0.004]
stall: [0.0, 0.0, 0.01]
stall_s: 0.3
request: [0.0, 0.4, 1.0]
restart: [0.0, 0.3]
