"""Nodes that do not belong together refuse each other by name, and the run goes on."""

from __future__ import annotations

from adpsgd_node.core.membership.member import MemberState, Phase
from support.node_process import NodeProcess, Nodes, phase_of, trainer

NAME_IN_USE, RUN_MISMATCH, SCHEMA_MISMATCH = 5, 6, 7
"""Exit codes of docs/reference/exit-codes.md."""


async def test_a_second_node_of_a_name_is_refused_on_this_machine_and_on_another(nodes: Nodes) -> None:
    first = nodes.start("n0")
    address = (await first.training()).self_member.address

    # If the command is typed twice, folders and ports are taken, too: they are not what is wrong.
    twice = [f"--output={first.folder / 'out'}", f"--listen={address}"]
    for options, advice in (([], "--name"), (twice, "--name n0-2 --listen 127.0.0.1:0")):
        second = nodes.start("n0", *options)
        assert await second.ended() == NAME_IN_USE
        assert f"process {first.pid}" in second.last_error()
        assert advice in second.last_error()

    second = nodes.start("n0", seeds=[address], runtime="elsewhere")
    assert await second.ended() == NAME_IN_USE
    own = second.text().partition(" listen=")[2].split()[0]
    for said in (second.last_error(), next(line for line in first.text().splitlines() if f"refused {own}" in line)):
        assert f"the name n0 is taken by the node at {address}" in said
        assert own in said
        assert "another --name" in said
    status = await first.status()
    assert [(entry.member.state, entry.member.phase) for entry in status.members] == [
        (MemberState.ALIVE, Phase.TRAINING)
    ]


async def test_nodes_that_differ_from_the_run_are_told_in_what_and_the_run_goes_on(nodes: Nodes) -> None:
    first = nodes.start("n0")
    seeds = [(await first.training()).self_member.address]

    async def refusal(node: NodeProcess, code: int) -> str:
        assert await node.ended() == code, node.text()
        step = (await first.status()).step
        await first.wait_for(lambda s: s.step > step and not s.problem, "further steps")
        return node.last_error()

    said = await refusal(nodes.start("wide", seeds=seeds, script=trainer("--dim=65")), SCHEMA_MISMATCH)
    assert "weight float32[65] in this script and weight float32[64] in the run" in said
    assert "--run" in said
    assert first.text().count("the models differ") == 1

    assert "--chunk-bytes" in await refusal(nodes.start("chunks", "--chunk-bytes=8192", seeds=seeds), SCHEMA_MISMATCH)

    said = await refusal(nodes.start("rounds", "--algorithm=d-psgd", seeds=seeds), RUN_MISMATCH)
    assert "n0 has --algorithm ad-psgd, rounds has --algorithm d-psgd" in said

    said = await refusal(frozen := nodes.start("frozen", seeds=seeds, script=trainer("--frozen=2")), SCHEMA_MISMATCH)
    assert "that of n0 have different values in frozen.weight: " in said
    assert "adopt_frozen=True" in said
    told = frozen.events("error")
    assert [(entry["kind"], "frozen.weight" in entry["text"]) for entry in told] == [("SchemaMismatchError", True)]
    assert "started again" not in frozen.text()
    for name in ("wide", "rounds", "frozen"):
        await first.sees(name, MemberState.LEFT)

    runs = "n0 belongs to run 'test', n1 to run 'other'"
    assert runs in await refusal(other := nodes.start("n1", seeds=seeds, run="other"), RUN_MISMATCH)
    assert other.text().count(runs) == first.text().count(runs) == 1
    assert phase_of(await first.status(), "n1") is None


async def test_a_restarted_script_with_another_model_is_refused(nodes: Nodes) -> None:
    script = nodes.folder / "grows.py"
    script.write_text(
        "import pathlib, runpy, sys\n"
        "mark = pathlib.Path('started')\n"
        "sys.argv = sys.argv[1:] + [f'--dim={65 if mark.exists() else 64}']\n"
        "mark.touch()\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')\n"
    )
    node = nodes.start("n0", "--max-restarts=1", script=[str(script), *trainer("--raise-at=3")])
    assert await node.ended() == 1
    assert "SchemaMismatchError: the restarted script has another model than before" in node.text()
    assert "weight float32[65] in this script and weight float32[64] in the run" in node.text()
