# Narval (Digital Research Alliance of Canada), with modules and the site's wheels. NOT TRIED THERE.
# Sources: docs.alliancecan.ca (2026-05): Using GPUs with Slurm, Narval, Allocations and compute scheduling,
# Using node-local storage, PyTorch, MPI4py and OpenCV. We have not checked which modules it has for Python 3.14.
#
# Install from your clone, after the `module load` below: mpi4py (4.1 or newer) and OpenCV exist only as modules.
#   virtualenv --no-download ~/structlearn && source ~/structlearn/bin/activate
#   pip install --no-index torch && pip install '.[train]'
account: def-SUPERVISOR      # change it
gpu_type: a100               # h100 on Fir, Nibi and Rorqual; a job without a model may be rejected
cpus_per_rank: 12            # with 124 GB, the share of one GPU
sbatch: {gpus-per-node: true, mem-per-cpu: 10G}
setup:
  - module load gcc python/3.14 mpi4py/VERSION opencv   # change it to one for this Python
  - source ~/structlearn/bin/activate
  - export TMPDIR=$SLURM_TMPDIR   # the node's own disk
  - export HF_HUB_OFFLINE=1  # the nodes have no internet
python: python
