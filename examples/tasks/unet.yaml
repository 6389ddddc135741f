# Segmentation, with the model of the best mean IoU.
run_dir: runs/unet
epochs: 8
data: {name: "unet:load", task: segmentation, batch_size: 8}
model: {name: "unet:UNet"}
optimizer: {name: auto}
metrics: [iou]
monitor: valid_iou
