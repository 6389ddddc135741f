# From what a world is drawn: a number (low, high), by its logarithm where the ratio is large; or one of a list, each
# as likely as often as it stands there. Two cores, about a quarter of an hour for each library and transport.
runs: 250            # of each MPI library and each transport
worlds_a_start: 50   # of mpiexec; worlds run side by side, as many as fit into its ranks
ranks: [2, 8]
deadline_s: 60
rho: [0.01, 1.0]
numbers: [8, 200000]      # weights of a rank, about
large: 2000000            # one world in twenty has so many
slices: [1, 1, 1, 2, 3, 5]
payload: [float32, float32, float32, bfloat16, int8]
peers: [uniform, uniform, ring, exponential, matrix]
momentum: [keep, mix, reset]
progress: [thread, inline]
consensus_every: [null, 1, 7, 20]
epochs: [1, 3]
steps: [5, 60]            # of a rank in an epoch, were all equally fast
every: [null, 3, 8, 20]   # steps between two checkpoints
pace_s: [0.0001, 0.004]   # how long a step of the slowest rank takes on average
stall: [0.0, 0.0, 0.01]   # the chance that a step takes stall_s more
stall_s: 0.3
request: [0.0, 0.4, 1.0]  # the chance that somebody asks one rank to stop, at some step
restart: [0.0, 0.3]       # the chance, at each pause, that all ranks start again from their saved states
