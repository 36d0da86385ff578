"""Describe the code and the configuration that this script has read when it joins the run. Nodes compare these."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import ModuleType

from adpsgd_node.core.joining.project_code import (
    MAIN_PACKAGES,
    MAX_FILES,
    ProjectCode,
    is_valid_name,
    is_valid_path,
    public_version,
)
from adpsgd_node.resume.files.config_files import CONFIG_FILES
from adpsgd_node.system.source_files import is_command, is_installed, source_digests
from adpsgd_node.text import printable


def imported_code() -> tuple[ProjectCode, dict[str, str]]:
    """Return digests of the script, its configuration and the project's modules, and the versions of main packages.

    A file is named after its module, so that the name is the same wherever the project lies on a machine. The
    second result has the absolute path of each name.
    """
    files = {module: _attribute(each, "__file__") for module, each in sys.modules.copy().items()}
    main = files.get("__main__", "")
    paths = {
        str(module).replace(".", "/") + ("/__init__.py" if file.endswith("/__init__.py") else ".py"): file
        for module, file in files.items()
        if file.endswith(".py") and file != main and not is_installed(file)
    }
    # If there are too many, those in the script's folder matter more than those of an editable install.
    folder = os.path.dirname(main) + os.sep
    names = sorted(paths, key=lambda name: (not paths[name].startswith(folder), name))
    # A command or an installed module belongs to a package that matters as much as a script.
    package, script = _attribute(sys.modules.get("__main__"), "__package__").partition(".")[0], ""
    if is_command(Path(main)):
        package = Path(main).name.replace("-", "_")
    elif main:
        script = os.path.basename(main)
        paths[script] = main
    settings = CONFIG_FILES.found(main, paths.values())
    # A name has to be printable, and that of a file need not even be UTF-8.
    script, names = printable(script), [printable(name) for name in (*settings, *names)]
    paths = {printable(name): path for name, path in (settings | paths).items()}
    digests = source_digests(((name, Path(paths[name])) for name in (script, *names) if is_valid_path(name)), MAX_FILES)
    versions = {name: _version(name) for name in (*MAIN_PACKAGES, package) if is_valid_name(name)}
    code = ProjectCode(
        script=script if script in digests else "",
        files=digests,
        packages={name: version for name, version in versions.items() if is_valid_name(version)},
    )
    return code, {name: os.path.abspath(paths[name]) for name in digests}


def _attribute(module: object, name: str) -> str:
    """Return a text from a module's namespace; empty if there is none. `getattr` would make a lazy module load."""
    value = object.__getattribute__(module, "__dict__").get(name) if issubclass(type(module), ModuleType) else None
    return value if isinstance(value, str) else ""


def _version(package: str) -> str:
    """Return the version of a package that the script has imported; empty for any other."""
    version = getattr(sys.modules.get(package), "__version__", "")  # Transformers computes this attribute
    return public_version(version) if isinstance(version, str) else ""
