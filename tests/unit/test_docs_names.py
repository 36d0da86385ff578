"""Every command, option, metric, variable, setting, file and name of the code that the documents mention exists."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import typer.main

from adpsgd_cli.main import build
from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.telemetry.metrics import Metrics
from support.metrics_page import families

ROOT = Path(__file__).parents[2]
PAGES = [
    "README.md",
    "CONTRIBUTING.md",
    "benchmarks/README.md",
    "k8s/README.md",
    *sorted(str(p.relative_to(ROOT)) for p in ROOT.glob("docs/**/*.md") if p.name != "public-scripts.md"),
]
"""The table of public scripts is left out, as it names the files and options of other projects."""

SOURCES = ("adpsgd_node", "cli", "proto", "k8s", "deploy", "examples", "benchmarks", "tests/chaos", "tests/integration")
SUFFIXES = {".py", ".pyi", ".c", ".proto", ".toml", ".yaml", ".yml", ".json", ".html", ".service", ".txt", ""}
TOP_FOLDERS = ("adpsgd_node", "benchmarks", "cli", "deploy", "docs", "examples", "k8s", "proto", "tests")
FOLDERS = ("", "adpsgd_node", "adpsgd_node/trainer", "adpsgd_node/core/exchange", "k8s", "k8s/overlays")
"""Where the paths in documents begin, besides the document's own folder."""

FENCE = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
INDENTED = re.compile(r"(?<=\n\n)(?: {4}.*\n)+")
INLINE = re.compile(r"`([^`]+)`")
END_OF_COMMAND = {"|", "||", "&&", ";", "&", ">", ">>", "<"}

FOREIGN_OPTIONS = {"--build-arg", "--namespace", "--nnodes", "--nodelist", "--ntasks-per-node", "--tee", "-o"}
FOREIGN_OPTIONS |= {"--resume", "--ckpt"}
"""Options of docker, kubectl, srun, torchrun, mount and users' scripts that documents mention alone."""
FOREIGN_NAMES = {
    *("ContainerCreating", "GraceTime", "KillWait", "CONFIG_SCHED_INFO", "PR_SET_CHILD_SUBREAPER", "WANDB_MODE"),
    *("EarlyStoppingCallback", "EMAWeightAveraging", "OptimizedModule", "set_default_device", "set_default_dtype"),
    *("singleProcessOOMKill", "max_time", "random_split", "VAST_TCP_PORT_7400", "RUNPOD_TCP_PORT_7400"),
    *("update_bn", "safetensors_support", "unflatten_tensor_state_dict", "resume_from_checkpoint", "load_state"),
    *("ReadOnlyMany", "ReadWriteMany", "OptimWrapper", "ThreadDataLoader", "push_to_hub", "WANDB_RUN_GROUP"),
}
"""Names of Kubernetes, Slurm, Linux, wandb, PyTorch, its libraries and GPU providers that our source lacks."""
USERS_FILES = {"FILE.json", "my_job.py", "my_job", "use.py", "logging.py", "get_batch", "train_gpt2.py"}
USERS_FILES |= {"config/train_shakespeare_char.py", "task.yaml"}
"""Files of users in examples."""


@pytest.mark.parametrize("page", PAGES)
def test_everything_that_a_page_names_exists(page: str) -> None:
    assert list(_unknown(page, (ROOT / page).read_text())) == []


def test_wrong_names_would_be_noticed() -> None:
    wrong = ["adpsgd-node statsu", "--chunk-byte", "make tests", "adpsgd_exchange_total", "ADPSGD_CODECS", "codings.py"]
    assert set(_unknown("docs/guide/running.md", " ".join(f"`{name}`" for name in wrong))) == set(wrong)


def _unknown(page: str, text: str) -> Iterator[str]:
    """Yield the names in a document that do not exist."""
    blocks = [(kind, block) for kind, block in FENCE.findall(text) if kind != "mermaid"]
    prose = FENCE.sub("\n", text)
    blocks += [("", block) for block in INDENTED.findall(prose)]
    inline = [" ".join(code.split()) for code in INLINE.findall(INDENTED.sub("", prose))]
    lines = [line.strip() for _, block in blocks for line in block.replace("\\\n", " ").splitlines()] + inline
    for line in lines:
        yield from _unknown_in_commands(line)
        yield from _unknown_variables(line, text)
        yield from _unknown_modules(line)
    for kind, block in blocks:
        if kind == "toml":
            yield from _unknown_settings(tomllib.loads(block))
    for code in inline:
        if code.startswith("-"):
            known = _options() | _literals() | FOREIGN_OPTIONS
            yield from (word for word in code.split() if re.fullmatch(r"--?[a-z][\w-]*", word) and word not in known)
        if found := re.fullmatch(r"([a-z_]+) = (?:\"[^\"]*\"|\[.*\]|[\d.]+)", code):
            yield from {found[1]} - {setting.path[-1] for setting in settings(NodeConfig)}
        yield from _unknown_names(code)
    yield from _unknown_metrics(text)
    yield from _unknown_paths(page, lines)


def _unknown_in_commands(line: str) -> Iterator[str]:
    if line.startswith("adpsgd-node --auto: "):  # a message, and no command
        return
    for found in re.finditer(r"(?:^|[\s(]|bin/)adpsgd-node (.*)|docker run .*?adpsgd-node:\S+ (.*)", line):
        yield from _unknown_in_words(_words(found[1] or found[2]))
    for found in re.finditer(r"(?:^|\s)make ((?:[a-z][\w-]* ?)+)", line):
        yield from (f"make {target}" for target in found[1].split() if target not in _targets())
    if re.search(r"benchmarks/|adpsgd_node\.tasks", line):
        yield from (word for word in _words(line) if word.startswith("--") and word not in _literals() | _options())


def _unknown_in_words(words: list[str]) -> Iterator[str]:
    """Check the words of one `adpsgd-node` command against the program's own command line."""
    command, typed = _command_line(), "adpsgd-node"
    words = [word for word in words if not re.fullmatch(r"\[\w+\]", word)]
    while words:
        word = words.pop(0)
        if word == "--":
            return  # the rest belongs to the script
        if word.startswith("-") and word != "-":
            flag, _, value = word.partition("=")
            options = _options_of(command)
            if flag not in options:
                yield f"{typed} {flag}"
            elif options[flag] and not value:
                del words[:1]
        elif word.startswith("$"):  # a variable of the example
            return
        elif _subcommands(command):
            typed += f" {word}"
            if word not in _subcommands(command):
                yield typed
                return
            command = _subcommands(command)[word]
        elif not command.context_settings.get("allow_interspersed_args", True):
            return  # the rest belongs to the script


@cache
def _subcommands(command: Any) -> dict[str, Any]:
    if not hasattr(command, "commands"):
        return {}
    return {name: command.get_command(None, name) for name in command.list_commands(None)}


def _options_of(command: Any) -> dict[str, bool]:
    """Return the options of one command, and whether each takes a value."""
    found = {"--help": False, "-h": False}
    for option in command.params:
        takes_value = not getattr(option, "is_flag", False)
        found |= {flag: takes_value for flag in (*option.opts, *option.secondary_opts) if flag.startswith("-")}
    return found


def _words(text: str) -> list[str]:
    """Split a command as a shell does, up to its end."""
    try:
        words = shlex.split(text, comments=True)
    except ValueError:  # a quotation that ends on another line
        words = text.split()
    end = next((index for index, word in enumerate(words) if word in END_OF_COMMAND), len(words))
    return words[:end]


def _unknown_variables(line: str, text: str) -> Iterator[str]:
    """Check variables of the program, and those that a command sets for others. A document may define its own."""
    for name in re.findall(r"\bADPSGD_[A-Z_]*[A-Z]", line):
        if name not in _variables():
            yield name
    for name in re.findall(r"(?:^|\s)(?!ADPSGD_)([A-Z][A-Z_]{2,})=", line):
        if name not in _source_words() and not re.search(rf"\$\{{?{name}\b", text):
            yield name


def _unknown_modules(line: str) -> Iterator[str]:
    for name in re.findall(r"\badpsgd_node(?:\.[a-z]\w*)+", line):
        parts = name.split(".")
        while parts and not _exists(ROOT, "/".join(parts)) and not _exists(ROOT, "/".join(parts) + ".py"):
            parts.pop()
        rest = name.split(".")[len(parts) :]
        if len(rest) > 1 or (rest and not hasattr(import_module(".".join(parts)), rest[0])):
            yield name


def _unknown_settings(table: dict[str, object], above: tuple[str, ...] = ()) -> Iterator[str]:
    known = {setting.path for setting in settings(NodeConfig)}
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _unknown_settings(value, (*above, key))
        elif (*above, key) not in known:
            yield " ".join([f"[{name}]" for name in above] + [key])


def _unknown_metrics(text: str) -> Iterator[str]:
    for name, rest in re.findall(r"(?<![\w./-])(adpsgd_[a-z_]+[a-z])(_\*)?", text):
        known = {metric[: len(name)] for metric in _metrics()} if rest else {*_metrics(), "adpsgd_node", "adpsgd_cli"}
        if re.sub(r"_(bucket|sum|count)$", "", name) not in known:
            yield name


def _unknown_paths(page: str, lines: Iterable[str]) -> Iterator[str]:
    """Check paths into this repository, and names of files that are in it or that the program writes."""
    folders = [ROOT / folder for folder in FOLDERS] + [(ROOT / page).parent]
    pattern = rf"(?:{'|'.join(TOP_FOLDERS)})/[\w./*@-]+|\b\w[\w/-]*\.(?:py|c|proto|json|toml|ya?ml|html)\b"
    for line in lines:
        for path in re.findall(rf"(?<![\w./:~$}}>@-])(?:{pattern})", line):
            if "/" in path:
                known = path in USERS_FILES or any(_exists(folder, path) for folder in folders)
            else:
                known = path in _file_names() | _source_words() | USERS_FILES
            if not known:
                yield path


def _unknown_names(code: str) -> Iterator[str]:
    """Check names of the code: snake_case, CamelCase and capitals, alone or with a dot or parentheses."""
    if re.fullmatch(r"[A-Za-z_][\w.]*(\(\))?", code):
        for name in code.removesuffix("()").split("."):
            is_name = re.search(r"[a-z0-9]{2}_[a-z]|[a-z][A-Z]|[A-Z]_[A-Z]", name) and not name.startswith("adpsgd_")
            if is_name and not {name, name.upper()} & (_source_words() | FOREIGN_NAMES | USERS_FILES):
                yield name


def _exists(folder: Path, path: str) -> bool:
    return any(folder.glob(path.rstrip("/"))) if "*" in path else (folder / path).exists()


@cache
def _command_line() -> Any:
    return typer.main.get_command(build())


@cache
def _options() -> frozenset[str]:
    """Return the options of all commands."""
    commands = [_command_line()]
    for command in commands:  # grows meanwhile
        commands += _subcommands(command).values()
    return frozenset(flag for command in commands for flag in _options_of(command))


@cache
def _targets() -> frozenset[str]:
    return frozenset(re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))


@cache
def _metrics() -> frozenset[str]:
    return frozenset(families(Metrics(version="1.2.3")))


@cache
def _variables() -> frozenset[str]:
    """Return the program's environment variables."""
    own = re.findall(r'"(ADPSGD_[A-Z_]+)"', (ROOT / "adpsgd_node/config.py").read_text())
    return frozenset([*own, *(f"ADPSGD_{setting.path[-1].upper()}" for setting in settings(NodeConfig))])


@cache
def _files() -> tuple[Path, ...]:
    found = [path for folder in SOURCES for path in (ROOT / folder).rglob("*") if path.suffix in SUFFIXES]
    files = [path for path in [*found, *ROOT.glob("*")] if path.is_file() and path.suffix != ".md"]
    return tuple(path for path in files if "__pycache__" not in path.parts)


@cache
def _file_names() -> frozenset[str]:
    return frozenset(path.name for path in _files())


@cache
def _source_words() -> frozenset[str]:
    """Return all words and file names in the program, its deployments and its build."""
    texts = [path.read_text(errors="replace") for path in _files()]
    return frozenset(word for text in texts for word in re.findall(r"\w+", text) + re.findall(r"[\w-]+\.[a-z]+", text))


@cache
def _literals() -> frozenset[str]:
    """Return the options of benchmarks, example tasks and the oracle."""
    scripts = [
        *ROOT.glob("benchmarks/**/*.py"),
        *ROOT.glob("adpsgd_node/tasks/*.py"),
        ROOT / "tests/oracle/__main__.py",
        ROOT / "tests/support/campaign.py",
    ]
    return frozenset(flag for path in scripts for flag in re.findall(r'"(--[a-z][\w-]*)"', path.read_text()))
