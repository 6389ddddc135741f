# One core, about five minutes. A coordinate of the weights is an experiment of its own, so that the source's 200,000
# are not needed: eps is divided by dim, and repeated over trials with schedules of their own.
seed: 0
workers: 8
dim: 100
trials: 200       # drawn with noise
schedules: 4000   # drawn for the dense matrices, which need no noise
rho: [0.01, 0.1, 0.4]
steps: [1000, 300, 100]   # whole periods of PerSyn in either half
variance: [1, 4, 8]
scale: {workers: [2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096], rho: 0.1, steps: 300, dim: 16, rows: 16384}
# Real ranks: so many runs of each rho, measured after every so many steps (other ones in every period of PerSyn). Without
# pauses for two rho, a step taking 10 ms.
ranks: {runs: [8, 12, 20], every: [40, 13, 4], running: [0.1, 0.4], pace_s: 0.01}
