# The source's setting (Blot 2018, section 2.5.1): eight workers, 200,000 parameters each, as its network has. Not run
# here.
seed: 0
workers: 8
dim: 200000
trials: 20
schedules: 100000
rho: [0.01, 0.1, 0.4]
steps: [1000, 300, 100]
variance: [1, 4, 8]
scale: {workers: [2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096], rho: 0.1, steps: 300, dim: 128, rows: 65536}
ranks: {runs: [20, 20, 20], every: [40, 13, 4], running: [0.01, 0.1, 0.4], pace_s: 0.1}
