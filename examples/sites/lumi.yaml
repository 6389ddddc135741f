# LUMI-G, with the PyTorch container of the LUMI AI Factory, which has ROCm and MPICH. NOT TRIED THERE.
# Sources: chapters 2, 4 and 5 of github.com/Lumi-supercomputer/LUMI-AI-Guide (2026-05), and the pages on partitions,
# billing and LUMI-G jobs of docs.lumi-supercomputer.eu (2024-10).
#
# Install from your clone, after the lines of `setup`. One SquashFS file spares Lustre thousands of small ones:
#   singularity run $SIF python -m venv --system-site-packages packages
#   singularity run $SIF packages/bin/pip install '.[train]'
#   mksquashfs packages $PACKAGES -processors 1 -no-xattrs && rm -r packages
#   pip install .            # in an environment of the login node
account: project_NUMBER      # change it
partition: small-g           # up to 4 nodes; standard-g bills all 8 devices of a node, so fill them with side_by_side
cpus_per_rank: 7             # jobs can use 56 cores of a node
parallel: 200                # the limit on running jobs
sbatch: {gpus-per-node: true, mem-per-gpu: 60G}
setup:
  - module purge
  - module use /appl/local/laifs/modules
  - module load lumi-aif-singularity-bindings
  - export PACKAGES=/project/project_NUMBER/structlearn.sqsh   # change it
  - RELEASE=NAME             # change it to one with Python 3.14 and torch 2.16
  - export SIF=/appl/local/laifs/containers/lumi-multitorch-$RELEASE/lumi-multitorch-full-$RELEASE.sif
  - export TMPDIR=/tmp       # it is in RAM, so a staged file counts toward the job's memory
  - MIOPEN=/tmp/miopen-$USER-$SLURM_JOB_ID
  - export MIOPEN_CUSTOM_CACHE_DIR=$MIOPEN/cache MIOPEN_USER_DB=$MIOPEN/config MIOPEN_USER_DB_PATH=$MIOPEN/config
python: singularity run -B $PACKAGES:/user-software:image-src=/ $SIF /user-software/bin/python
