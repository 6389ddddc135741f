# The class Script in trials.py explains the keys.
timm:
  repository: huggingface/pytorch-image-models
  file: train.py
  package: timm
  model_class: ResNet
  saved_step: 20
  options: >-
    --data-dir=../tiny/images --model=test_resnet --num-classes=10 --img-size=32 --batch-size=8 --epochs=2 --workers=1
    --device=cpu --no-prefetcher --model-ema --model-ema-decay=0.9 --warmup-epochs=0 --output=out --experiment=first
  resume: --resume=out/first/checkpoint-0.pth.tar --experiment=second
  sides:
    auto:
      '(?s)create_optimizer_v2\(.*?\n    \)': structlearn.optimizer(model)
    budget:  # The EMA does not exist yet at this line, so it cannot be declared.
      '(?s)create_optimizer_v2\(.*?\n    \)': structlearn.optimizer(model, budget(flops=0.5), steps=40)
sac:
  repository: vwxyzjn/cleanrl
  file: cleanrl/sac_continuous_action.py
  package: cleanrl_utils
  model_class: SoftQNetwork
  saved_step: 20
  options: --env-id=Pendulum-v1 --total-timesteps=105 --learning-starts=64 --batch-size=64 --buffer-size=200
  resume: --exp-name=resumed --total-timesteps=85
  setup:  # The script has no checkpoints.
    '(?=    start_time = )': |2
          parts = [actor, qf1, qf2, qf1_target, qf2_target, q_optimizer, actor_optimizer, a_optimizer]
          if args.exp_name == "resumed":
              log_alpha.data, states = torch.load("saved.pt")
              for part, state in zip(parts, states):
                  part.load_state_dict(state)
              alpha = log_alpha.exp().item()
    '(?=            if global_step % 100)': |2
                  if global_step == 84:
                      torch.save((log_alpha.data, [part.state_dict() for part in parts]), "saved.pt")
  sides:
    auto:
      'optim.Adam\(list\(qf1.*': structlearn.optimizer([qf1, qf2])
      'optim.Adam\(list\(actor.*': structlearn.optimizer(actor)
      'optim.Adam\(\[log_alpha.*': structlearn.optimizer([log_alpha])
    budget:
      'optim.Adam\(list\(qf1.*': structlearn.optimizer([qf1, qf2], budget(flops=0.5, copies=[[qf1_target, qf2_target]]), steps=40)
      'optim.Adam\(list\(actor.*': structlearn.optimizer(actor, budget(flops=0.5), steps=40)
      'optim.Adam\(\[log_alpha.*': structlearn.optimizer([log_alpha])
stable_baselines3:
  repository: DLR-RM/stable-baselines3
  file: docs/guide/examples.md
  excerpt: '## Basic Usage.*?```python\n(.*?)# Enjoy'
  model_class: QNetwork
  saved_step: 20
  setup:  # Train on after saving, and after loading.
    'verbose=1': seed=1, target_update_interval=20
    'n_eval_episodes=10': n_eval_episodes=1
    '(?s)model.learn.*?(?=# Evaluate)': |
      if "--resume" in sys.argv:
          model = DQN.load("saved", env=env)
      else:
          model.learn(180).save("saved")
      model.learn(80, reset_num_timesteps=False)
  sides:
    auto:
      'seed=1': 'seed=1, policy_kwargs={"optimizer_class": structlearn.optimizer}'
    budget:  # DQN.load builds an unpruned network.
      '(?=# Train the agent)': |
        model.policy.optimizer = structlearn.optimizer(model.q_net, budget(flops=0.5, copies=[model.q_net_target]), steps=40)
      'model = DQN.load.*': model.set_parameters("saved"); model.num_timesteps = 180
skorch:
  repository: skorch-dev/skorch
  file: README.rst
  excerpt: 'code:: python\n\n(.*?)\nIn an '
  model_class: MyModule
  saved_step: 21
  setup:  # Save and resume as skorch's manual says.
    'max_epochs=10': max_epochs=3
    'net.fit.*': |
      files = {"f_params": "model.pt", "f_optimizer": "optimizer.pt", "f_history": "history.json"}
      if "--resume" in sys.argv:
          net.initialize().load_params(**files)
      else:
          net.fit(X, y).save_params(**files)
      net.partial_fit(X, y)
  sides:
    auto:
      'lr=0.1': optimizer=structlearn.optimizer
    budget:
      'lr=0.1': 'optimizer=lambda _, lr: structlearn.optimizer(net.module_, budget(flops=0.5), steps=42)'
sentence_transformers:
  repository: UKPLab/sentence-transformers
  file: examples/sentence_transformer/training/sts/training_stsbenchmark.py
  model_class: BertEncoder
  saved_step: 12
  options: ../tiny/encoder
  setup:
    '"sentence-transformers/stsb"': '"../tiny/pairs"'
    '(?s)output_dir = \(.*?\n\)': output_dir = "out"
    'batch_size = 16': batch_size = 8
    '_steps=100': _steps=12
    'fp16=True': fp16=False
    'evaluation_strategy': eval_strategy  # transformers has renamed it
    'trainer.train\(\)': trainer.train("out/checkpoint-12" if "--resume" in sys.argv else None)
    '(?s)# 9\. .*': ''  # the upload
  check: |
    error = abs(SentenceTransformer("out/final").encode("Who is it?") - model.encode("Who is it?")).max()
    print(f"check: the embeddings of the saved and the evaluated model differ by {error:.2g}")
  sides:
    auto:
      '(?=    loss=train_loss)': '    optimizers=(structlearn.optimizer(model), None),\n'
    budget:
      '(?=    loss=train_loss)': '    optimizers=(structlearn.optimizer(model, budget(flops=0.5, uniform=True), steps=24), None),\n'
diffusers:
  repository: huggingface/diffusers
  file: examples/unconditional_image_generation/train_unconditional.py
  model_class: UNet2DModel
  saved_step: 20
  options: >-
    --train_data_dir=../tiny/images/train --model_config_name_or_path=../tiny/unet.json --resolution=8 --use_ema
    --train_batch_size=8 --eval_batch_size=2 --num_epochs=2 --ddpm_num_inference_steps=2 --lr_warmup_steps=0
    --checkpointing_steps=20 --output_dir=out
  resume: --resume_from_checkpoint=checkpoint-20
  setup:
    '(?=    accelerator.end_training)': |2
          from safetensors.torch import load_file
          saved = load_file("out/unet/diffusion_pytorch_model.safetensors")
          pairs = zip(model.named_parameters(), ema_model.shadow_params)
          print(f"check: the saved pipeline and the EMA differ by {max((saved[name] - ema).abs().max() for (name, _), ema in pairs if ema.numel()):.2g}")
  sides:
    auto:
      'torch.optim.AdamW\((?s:.*?)\n    \)': structlearn.optimizer(model.parameters())
    budget:
      'torch.optim.AdamW\((?s:.*?)\n    \)': 'structlearn.optimizer(model, budget(flops=0.5, copies=[lambda: ema_model.shadow_params]), steps=40)'
      'if version.parse\(accelerate.__version__\).*': 'if False:'  # the script's hooks save through unpruned models
      '(?=    # Initialize the optimizer)': '    accelerator.register_for_checkpointing(ema_model)\n'
      '(?=        # Generate sample images)': '        optimizer.eval()\n'  # before the EMA is copied into the model
moco:
  repository: facebookresearch/moco
  file: main_moco.py
  package: moco
  model_class: RegNet
  saved_step: 10
  ranks: 2
  options: >-
    ../tiny/images --world-size=2 --rank={rank} --dist-backend=gloo --dist-url={store} --workers=0 --batch-size=8
    --epochs=2 --moco-k=256 --moco-dim=16 --moco-m=0.9 --seed=1
  resume: --resume=checkpoint_0000.pth.tar
  setup:
    'deeplearning.cross_image_ssl.': ''  # a package that the repository lacks
    '(?=model_names = )': 'torch.Tensor.cuda = lambda self, *_: self\n'
    'models.__dict__\[args.arch\]': 'lambda num_classes: models.RegNet(models.regnet.BlockParams([1, 1], [32, 64], [32, 64], [1, 1], [2, 2]), num_classes)'
    'Crop\(224': Crop(32
    '\.view\(-1\)': .reshape(-1)  # fails with today's torch
    'if not args.multiprocessing_distributed or': if args.rank == 0 or  # as on a node with two GPUs
  check: |
    pointer = int(torch.load("checkpoint_0001.pth.tar")["state_dict"]["module.queue_ptr"]) if dist.get_rank() == 0 else None
    print(f"check: the saved queue is at {pointer}; 20 steps lead to 64")
    dist.barrier()
    dist.destroy_process_group()
  sides:
    auto:
      'torch.optim.SGD\((?s:.*?)\n    \)': structlearn.optimizer(model)
    budget:
      'torch.optim.SGD\((?s:.*?)\n    \)': structlearn.optimizer(model.module.encoder_q, budget(flops=0.5, copies=[model.module.encoder_k]), steps=20)
