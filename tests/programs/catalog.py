"""List the public programs, with their packages and the commands that train a tiny model."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A training program as a user starts it. Its folder has the files of `scripts/`."""

    name: str
    project: str
    script: str
    """What the manual calls the program."""
    packages: tuple[str, ...]
    """What is installed. The first is the program's own package, with its version."""
    repository: tuple[str, str] | None = None
    """The URL and the commit of a program that is no package. It is checked out as `repository` in its environment."""
    prepare: str = ""
    """Command that writes the data, once for all machines."""
    command: str
    evaluate: str = ""
    """Command that prints the held-out loss of a file, if the program's own output does not have that loss."""
    loss: str
    """Pattern whose last match in the output is the held-out loss."""
    last_file: str
    """The file with the final model. A `*` stands for a name that differs between nodes."""
    saves_average: bool = False
    """Whether `last_file` has a moving average of the weights."""
    shows_length: bool = True
    """Whether its loop shows the run's length. If not, each node's rates are still compared step by step."""
    accumulates: bool = False
    """Whether each step has a fixed number of micro-batches, which the nodes must divide."""

    @property
    def has_trainer(self) -> bool:
        """Whether the Trainer of Transformers runs the loop. Dividing gives it more steps than it counts."""
        return self.loss == TRAINER_LOSS

    @property
    def package(self) -> str:
        return self.name if self.repository else self.packages[0].partition("==")[0]

    @property
    def version(self) -> str:
        return self.repository[1][:7] if self.repository else self.packages[0].partition("==")[2]


TORCH = ("torch==2.13.0",)
TORCHVISION = ("torch==2.14.1", "torchvision==0.29.1")
TRAINER = """--output_dir out --num_train_epochs 1 --per_device_train_batch_size 2 --gradient_accumulation_steps 2
    --learning_rate 0.003 --lr_scheduler_type cosine --warmup_steps 20 --eval_strategy epoch
    --per_device_eval_batch_size 64 --report_to none --disable_tqdm true --use_cpu true --bf16 false"""
TRAINER_LOSS = r"'eval_loss': '?([\d.]+)"


def _mmengine(unit: str, last_file: str) -> Program:
    return Program(
        name=f"mmengine-{unit}",
        project="mmengine",
        script=f"`Runner` by {unit}\\*",
        packages=("mmengine==0.10.7", *TORCH),
        command=f"python mmengine_runner.py {unit}",
        loss=r"held-out/loss: ([\d.]+)",
        last_file=last_file,
    )


PROGRAMS = (
    Program(
        name="ultralytics",
        project="ultralytics",
        script="`yolo detect train`",
        packages=("ultralytics==8.4.190", *TORCHVISION),
        prepare="python make_images.py",
        command="""yolo detect train model=tiny.yaml data=data/shapes.yaml epochs=12 close_mosaic=4 imgsz=32 batch=4
            nbs=8 optimizer=SGD mosaic=0.2 scale=0.1 device=cpu pretrained=False amp=False plots=False val=False""",
        evaluate="python detector_loss.py",
        loss=r"held-out loss: ([\d.]+)",
        last_file="runs/detect/train/weights/last.pt",
        saves_average=True,
        shows_length=False,
    ),
    _mmengine("epochs", "out/epoch_4.pth"),
    _mmengine("iterations", "out/iter_480.pth"),
    Program(
        name="ignite",
        project="ignite",
        script="`Engine`\\*",
        packages=("pytorch-ignite==0.5.5", *TORCH),
        command="python ignite_engine.py",
        loss=r"held-out loss: ([\d.]+)",
        last_file="out/model_*.pt",
        shows_length=False,
    ),
    Program(
        name="two-optimizers",
        project="Accelerate",
        script="an adversarial autoencoder with two optimizers\\*",
        packages=("accelerate==1.16.0", *TORCH),
        command="python two_optimizers.py",
        loss=r"held-out loss: ([\d.]+)",
        last_file="model.pt",
    ),
    Program(
        name="nanogpt",
        project="nanoGPT",
        script="`train.py`",
        packages=TORCH,
        repository=("https://github.com/karpathy/nanoGPT", "3adf61e154c3fe3fca428ad6bc3818b27a3b8291"),
        prepare="python nanogpt_task.py",
        command="""python train.py --dataset=walk --device=cpu --compile=False --dtype=float32 --n_layer=1 --n_head=2
            --n_embd=32 --block_size=16 --batch_size=4 --gradient_accumulation_steps=4 --learning_rate=0.005
            --min_lr=0.0005 --warmup_iters=30 --max_iters=300 --lr_decay_iters=300 --eval_interval=100
            --log_interval=20""",
        loss=r"val loss ([\d.]+)",
        last_file="out/ckpt.pt",
        accumulates=True,
    ),
    Program(
        name="litgpt",
        project="litgpt",
        script="`litgpt pretrain`",
        packages=("litgpt==0.5.13", "litdata==0.2.59", *TORCHVISION),
        prepare="python make_text.py tokens",
        command="""litgpt pretrain tiny --out_dir out --precision 32-true --logger_name csv
            --model_config '{block_size: 16, padded_vocab_size: 64, n_layer: 1, n_head: 2, n_embd: 32}'
            --data LitData --data.data_path data --data.split_names '[train, test]' --data.num_workers 0
            --train.global_batch_size 4 --train.micro_batch_size 2 --train.max_tokens 19200 --train.log_interval 20
            --train.lr_warmup_steps 30 --optimizer '{class_path: torch.optim.AdamW, init_args: {lr: 0.005}}'""",
        loss=r"Final evaluation \| val loss: ([\d.]+)",
        last_file="out/final/lit_model.pth",
        accumulates=True,
    ),
    Program(
        name="trl",
        project="TRL",
        script="`-m trl.scripts.sft`, with LoRA",
        packages=("trl==1.21.0", "peft==0.22.0", "transformers==5.27.1", *TORCH),
        prepare="python make_text.py sentences",
        command=f"""python -m trl.scripts.sft --model_name_or_path base --dataset_name data --use_peft
            --lora_target_modules all-linear --gradient_checkpointing false {TRAINER}""",
        loss=TRAINER_LOSS,
        last_file="out/adapter_model.safetensors",
        accumulates=True,
    ),
    Program(
        name="llamafactory",
        project="LLaMA-Factory",
        script="`llamafactory-cli train`, with LoRA",
        packages=("llamafactory==0.9.5", *TORCHVISION),
        prepare="python make_text.py sentences",
        command=f"""llamafactory-cli train --stage sft --do_train --finetuning_type lora --model_name_or_path base
            --template empty --dataset_dir . --dataset train --eval_dataset test {TRAINER}""",
        loss=TRAINER_LOSS,
        last_file="out/adapter_model.safetensors",
        accumulates=True,
    ),
    Program(
        name="torchtune",
        project="torchtune",
        script="`tune run lora_finetune_single_device`",
        packages=("torchtune==0.6.1", "torchao==0.10.0", "torchdata==0.11.0", *TORCHVISION),
        prepare="python torchtune_task.py",
        command="tune run lora_finetune_single_device --config torchtune.yaml",
        evaluate="python torchtune_task.py",
        loss=r"held-out loss: ([\d.]+)",
        last_file="out/epoch_0/adapter_model.pt",
        accumulates=True,
    ),
    Program(
        name="axolotl",
        project="Axolotl",
        script="`-m axolotl.cli.train`, with LoRA",
        packages=("axolotl==0.19.0", *TORCH),
        prepare="python make_text.py sentences",
        command="python -m axolotl.cli.train axolotl.yaml",
        loss=TRAINER_LOSS,
        last_file="out/adapter_model.safetensors",
        accumulates=True,
    ),
    Program(
        name="ms-swift",
        project="ms-swift",
        script="`-m swift.cli.sft`, with LoRA",
        packages=("ms-swift==4.6.0", *TORCH),
        prepare="python make_text.py sentences",
        # ms-swift chooses a best checkpoint by default, for which the nodes advise `load_best_model_at_end`.
        command=f"""python -m swift.cli.sft --model base --model_type llama --template default --tuner_type lora
            --dataset data/train.jsonl --val_dataset data/test.jsonl --columns '{{"completion": "response"}}'
            --torch_dtype float32 --fp16 false --gradient_checkpointing false --dataloader_num_workers 0
            --add_version false --check_model false --save_strategy epoch --load_best_model_at_end true {TRAINER}""",
        loss=TRAINER_LOSS,
        last_file="runs/default/*/adapter_model.safetensors",  # the folder that it prints as `best_model_checkpoint`
        accumulates=True,
    ),
)
