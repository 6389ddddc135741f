# Jean Zay (IDRIS), H100 nodes, with the site's PyTorch module. NOT TRIED THERE.
# Sources: idris.fr/en/docs/jean-zay/slurm/slurm_partitions_gpu (only its beginning), and the course
# github.com/IDRIS-CNRS/DLO-JZ (2025-10). The H100 options are those of users' public scripts.
#
# Install twice, from your clone, because the H100 nodes have their own modules:
#   - on a node of the partition compil_h100, after the lines of `setup`:
#       python -m venv --system-site-packages $WORK/structlearn-h100 && $WORK/structlearn-h100/bin/pip install '.[train]'
#   - on the login node, in any other environment: pip install .
account: PROJECT@h100        # change it
constraint: h100             # the default nodes have V100s
qos: qos_gpu_h100-t3         # up to 20 hours
cpus_per_rank: 24            # a quarter of a node; memory comes with the cores, and --mem is refused
sbatch: {gres: true, hint: nomultithread}
setup:
  - module purge
  - module load arch/h100
  - module load pytorch-gpu/py3/VERSION   # change it to one with Python 3.14 and torch 2.16
  - export HF_HUB_OFFLINE=1  # the nodes have no internet
python: $WORK/structlearn-h100/bin/python
