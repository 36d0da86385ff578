base_model: base
output_dir: out
datasets:
  - {path: data/train.jsonl, ds_type: json, type: completion, field: completion}
test_datasets:
  - {path: data/test.jsonl, ds_type: json, type: completion, field: completion, split: train}
dataset_num_proc: 1
dataloader_num_workers: 0
sequence_len: 32
adapter: lora
lora_r: 8
lora_alpha: 16
lora_target_linear: true
# These kernels need a GPU.
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
num_epochs: 1
micro_batch_size: 2
gradient_accumulation_steps: 2
eval_batch_size: 64
eval_strategy: epoch
logging_steps: 20
optimizer: adamw_torch
learning_rate: 0.003
lr_scheduler: cosine
warmup_steps: 20
bf16: false
fp16: false
