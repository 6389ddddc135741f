run_dir: runs/auto_suite
command: python train.py --part {part} --optimizer {optimizer} --seed {seed}
sweep:
  seeds: 5
  grid: {part: [hard, held_out, known]}
  variants:
    auto: {optimizer: auto}
    Adam at 0.001: {optimizer: adam}
    Adam at the usual rate: {optimizer: usual}
