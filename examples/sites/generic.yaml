# A start for any other cluster, where the ranks use the environment of `structlearn submit`.
partition: gpu               # change it
cpus_per_rank: 8
sbatch: {mem-per-cpu: 2G}
