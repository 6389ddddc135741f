defaults: [_self_, override hydra/launcher: submitit_slurm]
lr: 0.05
dropout: 0.2
epochs: 108
seed: 0
hydra:
  sweep: {dir: runs/hydra}
  sweeper:
    params: {lr: "0.001,0.003,0.01", dropout: "0.2,0.5"}
  launcher: {partition: low, timeout_min: 30, signal_delay_s: 60, max_num_timeout: 20}
