"""Write text of an invented language into this folder: `tokens` for litgpt, or `sentences` with a tiny Llama."""

import json
import random
import sys
from pathlib import Path

import torch

WORDS, LENGTH = 60, 17
ROWS = {"train": 800, "test": 128}


def sentences(split):
    """Return lists of word numbers, in which each word usually has one of three successors."""
    rng = random.Random(split)
    rows = [[rng.randrange(WORDS)] for _ in range(ROWS[split])]
    for row in rows:
        while len(row) < LENGTH:
            row.append((7 * row[-1] + rng.randrange(3 if rng.random() < 0.7 else WORDS)) % WORDS)
    return rows


def write_tokens():
    from litdata.streaming import Cache, TokensLoader

    for split in ROWS:
        Path("data", split).mkdir(parents=True)
        cache = Cache(f"data/{split}", chunk_bytes="1MB", item_loader=TokensLoader(block_size=LENGTH))
        for index, row in enumerate(sentences(split)):
            cache[index] = torch.tensor(row, dtype=torch.int32)
        cache.done()
        cache.merge()


def write_sentences():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    Path("data").mkdir()
    for split in ROWS:
        texts = [[f"w{word}" for word in row] for row in sentences(split)]
        rows = [{"prompt": text[0], "completion": " " + " ".join(text[1:])} for text in texts]
        Path(f"data/{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    columns = {"prompt": "prompt", "query": None, "response": "completion"}
    index = {split: {"file_name": f"data/{split}.jsonl", "columns": columns} for split in ROWS}
    Path("dataset_info.json").write_text(json.dumps(index))  # for LLaMA-Factory

    special = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"}
    words = [*special.values(), *(f"w{word}" for word in range(WORDS))]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained("base")
    torch.manual_seed(0)
    # LoRA leaves the output layer frozen, so its random weights must be large enough to tell the words apart.
    shape = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(words), initializer_range=0.1, **shape)).save_pretrained("base")


if __name__ == "__main__":
    {"tokens": write_tokens, "sentences": write_sentences}[sys.argv[1]]()
