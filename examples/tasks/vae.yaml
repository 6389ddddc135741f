# A task of your own: the model and the loss are in vae.py.
run_dir: runs/vae
epochs: 100
data: {name: digits}
model: {name: "vae:Vae", latent: 8}
task: {name: "vae:Elbo"}
optimizer: {name: auto}
