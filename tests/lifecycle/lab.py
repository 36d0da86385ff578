"""Carry a plan out, and judge after each action: by folders, exit codes and what scripts print."""

from __future__ import annotations

import enum
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from adpsgd_node.checkpoint.folders.run_folder import find_folders, reset_run
from adpsgd_node.errors import RunFinishedError
from lifecycle import script as user_script
from lifecycle.host import Host, Life
from lifecycle.ledger import Finding, Folder, Kept, Ledger, less
from lifecycle.plan import Action, Plan

__all__ = ["STEP_S", "WIDTH", "Lab", "Outcome"]

BATCH = user_script.BATCH
STEP_S = 0.25
"""Plans count time in seconds in which a node makes four steps, whatever its real ones last."""
END_LIMIT_S = 150.0
"""Longest wait for the nodes to end by themselves: all of their own time limits are far below it."""
UNSURE_LIMIT_S = 15.0
"""The same for those that may well go on: without a target, or with a full disk."""
DRAIN_LIMIT_S = 40.0
NOT_JOINED = frozenset({"", "JOINING"})
HEARD_STEPS = 28
"""Steps of each node after which everybody there knows that some of them keep a checkpoint, and has noted it."""
WIDTH = 4
KILLED = -9
DEFECT_EXIT_CODE = 70

OPTIONS: dict[str, object] = {
    "run": "job",
    "checkpoint_interval_s": 2.0,
    "cold_start_timeout_s": 5.0,
    "finish_timeout_s": 20.0,
    "join_timeout_s": 60.0,
    "max_restarts": 1,
    "exchanges_per_step": 0.25,
}


@dataclass(slots=True)
class Outcome:
    findings: list[Finding] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    codes: list[tuple[str, int | None]] = field(default_factory=list)
    """How each life ended, in order."""


class Expected(enum.Enum):
    """What is to become of a node that is started again, when that is known beforehand."""

    NOTHING_TO_DO = "should end with 16: the run is finished"
    NOT_TRAINED = "should end with an error: another script has finished the run"
    ANOTHER_MODEL = "should end with an error: its folder holds another model"


@dataclass(slots=True)
class Start:
    """What was there when a life began."""

    width: int
    edited: bool
    held: float
    """Steps behind the best that its folder held."""
    model_written_at: int
    """0: there was none."""
    expected: Expected | None
    heard: bool
    """Alone, although it was there before when others had a checkpoint of the run."""
    prolongs: set[int]
    """The target of a finished run once this life trains; empty: it stays as it is."""


class Lab:
    """The nodes of one plan."""

    def __init__(self, host: Host) -> None:
        self.outcome = Outcome(log=host.log)
        self._host = host
        self._full: set[str] = set()
        self._judged: set[str] = set()
        """Nodes whose last life's end has been looked at."""
        self._lives: dict[str, Life] = {}
        self._starts: dict[str, Start] = {}
        self._ledger = Ledger()
        self._stopped: set[str] = set()
        """Nodes that were told to end."""
        self._targets: dict[str, set[int]] = {}
        """What each node may take for the run's, in samples: from its options, its folder, or others; empty: none."""

        self._heard: set[str] = set()
        """Nodes that were in the run when others had a checkpoint of it."""
        self._finishers: dict[str, bool] = {}
        """Whether it was the edited script that finished the run on a node."""

    async def run(self, plan: Plan) -> None:
        for action in (*plan, Action("finish")):
            self._note(f"== {action}")
            await self._do(action)
            self._look()
        for life in self._lives.values():
            await life.kill()

    async def _do(self, action: Action) -> None:
        life = self._lives.get(action.node)
        alive = life is not None and life.code is None
        match action.verb:
            case "wait":
                await self._host.pause(action.seconds / STEP_S)
            case "finish":
                await self._finish()
            case "reset" if all(life.code is not None for life in self._lives.values()):
                self._reset()
            case "start" if not alive:
                self._start(action)
            case "kill" if life is not None and alive:
                self._stopped.add(life.name)
                await life.kill()
            case "drain" if life is not None and alive:
                self._stopped.add(life.name)
                life.terminate()
                if not await life.ended(DRAIN_LIMIT_S):
                    self._find("drain hangs", f"{life.name} has not ended within {DRAIN_LIMIT_S:g} s")
                    await life.kill()
            case "fill":
                self._full.add(action.node)
                self._host.fill(action.node, True)
            case "free":
                self._full.discard(action.node)
                self._host.fill(action.node, False)

    def _reset(self) -> None:
        """Do as the command does, but for its calls to whoever listens where nodes of the run once did."""
        folders = list(find_folders(self._host.folder, lambda error: self._find("unreadable folder", str(error))))
        generation = 1 + max((folder.record.state.generation for folder in folders), default=0)
        for folder in folders:
            held = self._ledger.folders[folder.path.name]
            aside = reset_run(folder, generation, lambda text: self._find("file in doubt", text))
            if held.model is not None and (aside is None or not (aside / held.model.path.name).exists()):
                self._find("model lost", f"{folder.path.name}: reset has not kept {held.model}")
        self._ledger.folders.clear()
        self._targets.clear()
        self._heard.clear()

    def _output(self, name: str) -> Path:
        return self._host.folder / name

    def _start(self, action: Action) -> None:
        name, given = action.node, action.options
        live = [life.name for life in self._lives.values() if life.code is None]
        wanted = live if "seeds" not in given else [] if given["seeds"] == "none" else given["seeds"].split(",")
        options = {
            **OPTIONS,
            "listen": self._host.address(name),
            "output": self._output(name),
            "seeds": ",".join(map(self._host.address, wanted)) or None,
            "samples": given.get("samples"),
        }
        if "every" in given:
            options["checkpoint_interval_s"] = given["every"]
        self._starts[name] = self._judge_start(name, given, live)
        path = self._host.folder / ("edited.py" if "edited" in given else "train.py")
        if not path.exists():
            shutil.copy(user_script.__file__, path)
            if "edited" in given:
                path.write_text(path.read_text() + "\n# edited\n")
        script = [str(path), f"--step-s={self._host.step_s}", f"--width={self._starts[name].width}"]
        load_s = float(given.get("load", 0)) / STEP_S * self._host.step_s
        self._lives[name] = self._host.start(name, options, script, load_s)
        self._stopped.discard(name)
        self._judged.discard(name)

    def _judge_start(self, name: str, given: Mapping[str, str], live: Sequence[str]) -> Start:
        """Say what is there, and what has to come of this start."""
        folder, samples = self._ledger.folders.get(name, Folder(None, ())), int(given.get("samples", 0))
        usual = "width" not in given
        width = self._host.scale * (WIDTH if usual else int(given["width"]))
        model = folder.model
        targets = self._targets.get(name, set())
        alone = not live and len(targets) == 1  # else what it hears from others decides
        finished = alone and model is not None and not less(model.behind, self._least(name))
        expected = None
        if folder.most(width) == 0 and (model is not None or folder.checkpoints) and not live:
            expected = Expected.ANOTHER_MODEL
        elif finished and samples <= max(targets, default=0) and usual:
            same = self._finishers.get(name, False) is ("edited" in given)
            if same or name in self._finishers:  # one that was killed at the end may not know who finished it
                expected = Expected.NOTHING_TO_DO if same else Expected.NOT_TRAINED
        given_one = {samples} - {0}  # who has none takes what the others name, and be it later
        if live:
            theirs = [self._targets.get(peer, set()) | self._starts[peer].prolongs for peer in live]
            everyones = targets.union(given_one, *theirs)
            for each in (name, *live):
                self._targets[each] = everyones
            for peer in live:  # a target that is typed later replaces the one with which a peer prolongs the run
                if self._starts[peer].prolongs:
                    self._starts[peer].prolongs |= {target for target in given_one if target not in targets}
        elif not targets:
            self._targets[name] = given_one
        prolongs = given_one if not live and targets and finished and samples > max(targets) else set()
        heard = name in self._heard and not live
        return Start(width, "edited" in given, folder.most(width), _written_at(model), expected, heard, prolongs)

    def _least(self, name: str) -> float:
        """Return the steps of the smallest target that a node may have gone by."""
        return min(self._targets.get(name) or {0}) / BATCH

    async def _finish(self) -> None:
        until = self._host.now() + END_LIMIT_S
        for life in list(self._lives.values()):
            may_go_on = life.name in self._full or not self._targets.get(life.name)
            limit_s = UNSURE_LIMIT_S if may_go_on else until - self._host.now()
            if not await life.ended(limit_s) and not may_go_on:
                self._find("never ends", f"{life.name} is {life.phase} after {END_LIMIT_S:g} s")
        for life in self._lives.values():
            if life.code is None:
                self._stopped.add(life.name)
                await life.kill()

    def _look(self) -> None:
        """Judge every folder, and every life that has begun to train or has ended."""
        for name, life in self._lives.items():
            self._found(self._ledger.compare(name, self._output(name)))
            start = self._starts[name]
            if life.said.initial_digests is not None and start.prolongs:
                self._targets[name], start.prolongs = start.prolongs, set()
            if life.said.initial_digests is not None and less(life.said.initial_digests, start.held):
                detail = f"{name}: {life.said.initial_digests:.0f} steps, its folder held {start.held:.0f}"
                self._find("begins with less", detail)
                start.held = 0.0  # said once
            elif life.said.initial_digests == 0 and start.heard:
                self._find("starts over", f"{name} knew that others had a checkpoint of the run")
                start.heard = False
            if life.code is not None and name not in self._judged:
                self._judged.add(name)
                self._judge_end(life, start)
        live = [life for life in self._lives.values() if life.code is None and life.phase not in NOT_JOINED]
        stepping = sum(life.said.initial_digests is not None for life in live)
        known = {
            life.name
            for life in live
            if self._ledger.folders[life.name].checkpoints and life.said.waiting_step > HEARD_STEPS * stepping
        }
        self._heard.update(life.name for life in live if known - {life.name})
        for defect in self._host.defects():
            self._find("defect", defect)

    def _judge_end(self, life: Life, start: Start) -> None:
        name, code, folder = life.name, life.code, self._ledger.folders[life.name]
        self.outcome.codes.append((name, code))
        if code == DEFECT_EXIT_CODE:
            self._find("defect", f"{name} ended with {code}")
        kept, excused = folder.most(start.width), name in self._stopped and name in self._full
        if code != KILLED and not excused and less(kept, life.said.waiting_step):
            detail = f"{life.said.waiting_step:.0f} steps behind its model, kept {kept:.0f}"
            self._find("model lost", f"{name} ended with {code}: {detail}")
        if code == 0 and folder.model is None:
            self._find("exit 0 without model", f"{name} has no model")
        if name in self._stopped:
            return
        if code == 0 and folder.model is not None and less(folder.model.behind, self._least(name)):
            self._find("exit 0 short of target", f"{name}: {folder.model}, of {self._least(name):.0f}")
        if start.expected is None:
            if code == 0 and folder.model is not None:
                self._finishers[name] = start.edited
        else:
            if _written_at(folder.model) != start.model_written_at:
                self._find("finished model touched", f"{name}: there was nothing to do")
            if code == 0 or (start.expected is Expected.NOTHING_TO_DO and code != RunFinishedError.exit_code):
                self._find("wrong code", f"{name} {start.expected.value}, it was {code}")

    def _found(self, findings: Sequence[Finding]) -> None:
        for finding in findings:
            self._find(finding.kind, finding.detail)

    def _find(self, kind: str, detail: str) -> None:
        self.outcome.findings.append(Finding(kind, detail))
        self._note(f"## {kind}: {detail}")

    def _note(self, text: str) -> None:
        self._host.log.append(f"{self._host.now():8.3f} {text}")


def _written_at(model: Kept | None) -> int:
    return 0 if model is None else model.path.stat().st_mtime_ns
