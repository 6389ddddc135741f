run_dir: runs/auto_suite
command: python train.py --part {part} --optimizer {optimizer} --seed {seed}
sweep:
  seeds: 5
  grid:
    part: [hard, held_out, known]
    optimizer: [auto, adam, usual]
