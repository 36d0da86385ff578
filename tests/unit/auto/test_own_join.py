"""`--auto` tells from a script's source whether the script joins the run by itself."""

from __future__ import annotations

import pytest

from adpsgd_node.auto.__main__ import joins_itself


@pytest.mark.parametrize(
    "source",
    [
        "import adpsgd_node\nwith adpsgd_node.join(model, optimizer) as node: pass",
        "import os, adpsgd_node as nodes\nnodes.join(model, optimizer)",
        "def main():\n    from adpsgd_node import join as enter\n    enter(model, optimizer)",
        "from adpsgd_node import *\njoin(model, optimizer)",
        "from adpsgd_node.integrations.lightning import AdpsgdCallback\nTrainer(callbacks=[AdpsgdCallback()])",
    ],
)
def test_a_call_is_found_under_any_name(source: str) -> None:
    assert joins_itself(source.encode())


@pytest.mark.parametrize(
    "source",
    [
        "import os\nimport adpsgd_node\nos.path.join('a', 'b'), ', '.join([])",
        "from adpsgd_node import ProgressLR\nfrom os.path import join\njoin('a', 'b')",
        "import adpsgd_node\n# node = adpsgd_node.join(model, optimizer)",
        "import adpsgd_node\nadpsgd_node.join(",
    ],
)
def test_other_functions_of_that_name_comments_and_broken_scripts_do_not_count(source: str) -> None:
    assert not joins_itself(source.encode())
