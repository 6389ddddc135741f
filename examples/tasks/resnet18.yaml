# Pretrained ResNet-18 with a frozen backbone, BatchNorm statistics included, and a rate of its own for the new head.
# With freeze: ["features.[0-9]"] the last stage is trained too, at the lower rate.
run_dir: runs/resnet18
epochs: 3
data: {name: images, root: data/imagenette, size: 128, train_size: 1024, batch_size: 16}
evaluation: {samples: 400}
model: {name: resnet18, weights: weights/resnet18/model.safetensors, freeze: ["features.*"]}
optimizer:
  name: adamw
  lr: 1.0e-4
  groups: [{match: "head.*", lr: 3.0e-3}]
