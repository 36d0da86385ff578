output_dir: out
model:
  _component_: torchtune.models.llama2.lora_llama2
  vocab_size: 64
  num_layers: 1
  num_heads: 2
  num_kv_heads: 2
  embed_dim: 32
  max_seq_len: 32
  lora_attn_modules: [q_proj, v_proj, output_proj]
  apply_lora_to_mlp: true
  lora_rank: 8
  lora_alpha: 16
tokenizer: {_component_: torchtune_task.tokenizer}
dataset: {_component_: torchtune_task.dataset}
checkpointer:
  _component_: torchtune.training.FullModelTorchTuneCheckpointer
  checkpoint_dir: base
  checkpoint_files: [model.pt]
  output_dir: out
  model_type: LLAMA2
optimizer: {_component_: torch.optim.AdamW, lr: 0.003}
lr_scheduler: {_component_: torchtune.training.lr_schedulers.get_cosine_schedule_with_warmup, num_warmup_steps: 20}
loss: {_component_: torchtune.modules.loss.CEWithChunkedOutputLoss, num_output_chunks: 2}
metric_logger: {_component_: torchtune.training.metric_logging.DiskLogger, log_dir: out/logs}
epochs: 1
batch_size: 2
gradient_accumulation_steps: 2
max_steps_per_epoch: null
seed: 0
shuffle: true
device: cpu
dtype: fp32
compile: false
enable_activation_checkpointing: false
resume_from_checkpoint: false
