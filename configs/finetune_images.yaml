# Fine-tuning of a pretrained image model on a folder of images: model.path=NAME_OR_FOLDER data.root=FOLDER.
# The folder has one subfolder for each class, or train/ and test/ with such subfolders. It needs the extras `hub` and `data`.
# `lr: auto` is 3e-4 for models with batch normalization and for LoRA, and 2e-5 for others, such as ViT and DINOv2.
name: finetune_images
seed: 0
data: {name: image_folder, root: images, size: 256, batch_size: 16, augment: {crop: 224, min_area: 0.35, flip: true}}
model: {name: pretrained, path: microsoft/resnet-50}
optimizer: {name: adamw, lr: auto, weight_decay: 0.01, decay: weights, schedule: {name: cosine}}
exchange: {method: gosgd, rho: auto}
train: {epochs: 5}
run: {workers: 2, log_every: 10, eval_every: 200, eval_samples: 1000}
