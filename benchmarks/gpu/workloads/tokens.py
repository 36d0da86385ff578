"""Write the source of the installed torch and transformers as word tokens, a text that needs no download.

Its arguments are the file, the least number of tokens, and the size of the vocabulary.
"""

import collections
import importlib.util
import re
import sys
from pathlib import Path

import torch

file, count, vocabulary = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
words: list[str] = []
for package in ("torch", "transformers"):
    for source in sorted(Path(importlib.util.find_spec(package).origin).parent.rglob("*.py")):
        if len(words) < count:
            words += re.findall(r"[A-Za-z]+|\n|\S", source.read_text(errors="replace"))
common = collections.Counter(words).most_common(vocabulary - 1)
numbers = {word: number for number, (word, _) in enumerate(common, 1)}
torch.save(torch.tensor([numbers.get(word, 0) for word in words], dtype=torch.int32), file)
