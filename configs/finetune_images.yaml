# Fine-tuning of a pretrained image model on a folder of images: model.path=NAME_OR_FOLDER data.root=FOLDER.
# The folder has one subfolder for each class, or train/ and test/ with such subfolders. It needs the extras `hub` and `data`.
name: finetune_images
seed: 0
data: {name: image_folder, root: images, size: 256, batch_size: 16, augment: {crop: 224, min_area: 0.35, flip: true}}
model: {name: pretrained, path: microsoft/resnet-50}
optimizer: {name: adamw, lr: 3e-4, weight_decay: 0.01, decay: weights, schedule: {name: cosine}}
exchange: {method: gosgd, rho: auto}
train: {epochs: 5, sampling: sharded}
run: {workers: 2, log_every: 10, eval_every: 200, checkpoint_every: 500}
