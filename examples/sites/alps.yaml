# Daint on Alps (CSCS), with the Container Engine. NOT TRIED THERE.
# Sources: docs.cscs.ch (2026-08): PyTorch, Slurm, Daint and OpenMPI.
#
# Import a PyTorch image with Python 3.14 and torch 2.16, as the page PyTorch describes for those of NGC.
# Name it in alps.toml, and copy that file to the path below.
# Then install from your clone, which must be in a mounted folder. pins.txt replaces the image's stricter pins:
#   srun -A PROJECT --environment=$SCRATCH/alps.toml python -m venv --system-site-packages $SCRATCH/structlearn
#   srun -A PROJECT --environment=$SCRATCH/alps.toml pip list --format=freeze | grep -E '^(torch|numpy)==' > pins.txt
#   srun -A PROJECT --environment=$SCRATCH/alps.toml env PIP_CONSTRAINT=$PWD/pins.txt \
#       $SCRATCH/structlearn/bin/pip install '.[train]'
#   pip install .            # in an environment of the login node
#
# The Open MPI 4 of NVIDIA's images cannot use Slingshot, so gossip, async_mean and the servers send over TCP.
# NCCL, which carries all-reduce, is not affected. `structlearn doctor --test-job` measures MPI's bandwidth.
account: PROJECT             # change it
partition: normal            # up to 24 hours; whole nodes, so give runs of one GPU side_by_side: 4
cpus_per_rank: 72            # one of a node's four Grace CPUs
mpi: pmix
setup:
  - ulimit -c 0
srun: [--environment=$SCRATCH/alps.toml]   # not under sbatch: the job itself needs SLURM's commands
python: $SCRATCH/structlearn/bin/python
