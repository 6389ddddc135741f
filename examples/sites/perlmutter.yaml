# Perlmutter (NERSC), with the site's PyTorch image under Shifter. NOT TRIED THERE.
# Sources: submit_pm.sh of github.com/NERSC/sc25-dl-tutorial, and github.com/NERSC/nersc-ml-images, which has mpi4py.
# The image's name and its modules are those of NERSC's slurm-ray-cluster. Its RELEASE needs Python 3.14 and torch 2.16.
# `mpi` follows users' public job scripts. `qos` is not checked against docs.nersc.gov.
#
# Install from your clone. pins.txt replaces the image's stricter pins:
#   shifter --image=nersc/pytorch:RELEASE pip list --format=freeze | grep -E '^(torch|numpy)==' > pins.txt
#   shifter --image=nersc/pytorch:RELEASE --env PYTHONUSERBASE=$SCRATCH/structlearn \
#       env PIP_CONSTRAINT=$PWD/pins.txt pip install --user '.[train]'
#   pip install .            # in an environment of the login node
#
# If the image has NVIDIA's Open MPI 4, which cannot use Slingshot, gossip, async_mean and the servers send over TCP.
# NCCL, which carries all-reduce, is not affected. `structlearn doctor --test-job` measures MPI's bandwidth.
account: PROJECT             # change it
constraint: gpu
qos: regular                 # whole nodes: for runs of one GPU, take qos: shared or side_by_side: 4
cpus_per_rank: 32            # a quarter of a node's hardware threads, which qos: shared requires for each GPU
mpi: pmi2                    # if the image's MPI does not start, none trains all but the asynchronous exchanges
sbatch: {image: "nersc/pytorch:RELEASE", module: "gpu,nccl-cu13-plugin"}   # change it
setup:
  - export FI_MR_CACHE_MONITOR=userfaultfd HDF5_USE_FILE_LOCKING=FALSE
python: shifter --env PYTHONUSERBASE=$SCRATCH/structlearn python
