run_dir: requeued
command: python requeued.py {run_dir}
max_requeues: 1
