"""A loop knows how far the run was before its first step, also if the daemon lags behind the script."""

from types import SimpleNamespace

from adpsgd_node.trainer.script_place import ScriptPlace


def place_at(steps):
    header = SimpleNamespace(global_steps=steps, global_samples=4 * steps, step=0, samples=0)
    return header, ScriptPlace(None, header, header, None)


def test_own_steps_that_the_daemon_has_yet_to_count_do_not_lower_the_earlier_ones():
    header, place = place_at(50)
    header.step, header.samples = 2, 8
    place.run_began()
    assert place.earlier_steps == 50


def test_the_steps_of_the_scripts_checkpoint_count_once_the_run_begins_there():
    header, place = place_at(0)
    header.step, header.global_steps = 2, 52
    place.run_began()
    assert place.earlier_steps == 50
