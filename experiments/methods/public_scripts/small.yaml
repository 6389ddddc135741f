# The class Script in run.py explains the keys.
nanogpt:
  repository: karpathy/nanoGPT
  file: train.py
  seeds: [1]  # its seed is a constant
  links: {data/characters: characters}
  options: >-
    config/train_shakespeare_char.py --dataset=characters --out_dir=out --device=cpu --compile=False --dropout=0.0
    --block_size=64 --batch_size=12 --n_layer=2 --n_head=4 --n_embd=64 --max_iters=1000 --lr_decay_iters=1000
    --eval_iters=100 --eval_interval=500
  metric: validation loss
  pattern: 'val loss (\S+)'
  saved: out/ckpt.pt
  inference: sample.py --device=cpu --num_samples=1 --max_new_tokens=100
  resume: --init_from=resume --max_iters=1100 --eval_interval=100
mnist:
  repository: pytorch/examples
  file: mnist/main.py
  links: {../data: fashion-small}
  options: --seed={seed} --epochs=2 --save-model
  unchanged: --gamma=0.3
  metric: correct of 2,000
  higher_is_better: true
  pattern: 'Accuracy: (\d+)/'
  saved: mnist_cnn.pt
imagenet:
  repository: pytorch/examples
  file: imagenet/main.py
  options: '{data}/photographs --seed={seed} --arch=shufflenet_v2_x0_5 --workers=0 --batch-size=8 --epochs=3'
  shortened: {step_size=30: step_size=2}
  unchanged: --lr=0.003125
  metric: accuracy, %
  higher_is_better: true
  pattern: '\*\s+Acc@1 (\S+)'
  saved: checkpoint.pth.tar
  inference: main.py {options} --evaluate --resume=checkpoint.pth.tar
  resume: --resume=checkpoint.pth.tar --epochs=4
word_language_model:
  repository: pytorch/examples
  file: word_language_model/main.py
  options: --seed={seed} --data={data}/words --emsize=64 --nhid=64 --epochs=15
  edited: --use-optimizer
  metric: test perplexity
  pattern: 'test ppl\s+(\S+)'
  saved: model.pt
  inference: generate.py --data={data}/words --words=50
vae:
  repository: pytorch/examples
  file: vae/main.py
  links: {../data: fashion-small}
  options: --seed={seed}
  metric: test loss
  pattern: 'Test set loss: (\S+)'
dcgan:
  repository: pytorch/examples
  file: dcgan/main.py
  models: [netD, netG]
  options: >-
    --manualSeed={seed} --dataset=mnist --dataroot={data}/fashion-small --workers=0 --ngf=8 --ndf=8 --batchSize=16 --niter=2
  unchanged: --lr=0.0016
  metric: Fréchet distance
  resume: --netG=netG_epoch_1.pth --netD=netD_epoch_1.pth --niter=1
gcn:
  repository: pytorch/examples
  file: gcn/main.py
  models: [gcn]
  links: {cora.tgz: cora.tgz}
  offline: requests.py
  options: --seed={seed}
  metric: test accuracy
  higher_is_better: true
  pattern: 'Test set .* accuracy (\S+)'
reinforce:
  repository: pytorch/examples
  file: reinforcement_learning/reinforce.py
  seeds: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
  models: [policy]
  options: --seed={seed} --log-interval=1
  metric: episodes to a reward of 195
  pattern: 'Episode (\d+)'
  stop_at: 'Episode 500|Average reward: (19[5-9]|2\d\d)\.'
reinforce_solved:
  repository: pytorch/examples
  file: reinforcement_learning/reinforce.py
  models: [policy]
  options: --seed={seed} --log-interval=1
  metric: episodes until solved
  pattern: 'Episode (\d+)'
  stop_at: Episode 1000
lightning:
  repository: Lightning-AI/pytorch-lightning
  file: examples/pytorch/basics/backbone_image_classifier.py
  models: [self]
  links: {../../Datasets: fashion, data: fashion}
  options: --seed_everything={seed} --trainer.max_epochs=1 --trainer.enable_progress_bar=false --trainer.logger=false
  unchanged: --model.learning_rate=0.001
  metric: test loss
  pattern: 'test_loss\W+([\d.]+|nan)'
  saved: checkpoints/*.ckpt
peft:
  repository: huggingface/peft
  file: examples/feature_extraction/peft_lora_embedding_semantic_search.py
  offline: evaluate.py
  options: >-
    --seed={seed} --dataset_name={data}/pairs --model_name_or_path={data}/encoder --use_peft --num_train_epochs=2
    --output_dir=out --checkpointing_steps=epoch
  unchanged: --learning_rate=5e-4
  metric: ROC AUC
  higher_is_better: true
  pattern: "roc_auc': ([\\d.]+)"
  saved: out/adapter_model.safetensors
  resume: --resume_from_checkpoint=out/epoch_0
