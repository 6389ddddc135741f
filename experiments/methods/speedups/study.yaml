# One method, trained alike under three ways of evaluating it. Every true speed-up is 1.
run_dir: runs/speedups
steps: 2000
data: {name: fashion-mnist, batch_size: 64, train_size: 5000}
model: {name: mlp, widths: [64]}
optimizer: {name: adamw, lr: 0.003}
evaluation: {every_steps: 100, samples: 3000}
sweep:
  seeds: 10
  grid: {schedule.name: [constant, cosine]}
  variants:
    Plain: {}
    Frequent: {evaluation.every_steps: 20}
    Small: {evaluation.samples: 300}
