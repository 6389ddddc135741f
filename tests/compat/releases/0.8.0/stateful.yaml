run_dir: stateful
seed: 5
epochs: 4
data: {name: "curves:load", batch_size: 16}
callbacks: [{name: "stop:StopOnce"}]
model: {name: "curves:FadingIn"}
loss: {name: "curves:LearnedNoise"}
optimizer: {name: sgd, lr: 0.05}
