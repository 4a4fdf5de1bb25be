"""Lists the packages, and compiles the kernels on all cores. Everything else is in pyproject.toml."""

import os
import sys
import sysconfig
import tomllib
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from pathlib import Path
from typing import Any

from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext


class ParallelBuild(build_ext):
    """setuptools can build extensions side by side, but not the files of one, and a few files take most of the time."""

    def build_extensions(self) -> None:
        compile_files = self.compiler.compile
        with ThreadPoolExecutor(os.cpu_count()) as pool:

            def compile_each(sources: list[str], **options: Any) -> list[str]:
                return list(pool.map(lambda source: compile_files([source], **options)[0], sources))

            self.compiler.compile = compile_each
            self.parallel = len(self.extensions)
            super().build_extensions()

    def build_extension(self, extension: Extension) -> None:
        if not self.debug:
            extension.extra_compile_args.append("-g0")  # Python's own flags ask for debug symbols, which take long
        own = copy(self)  # two extensions share sources, and must not write the same object files
        own.build_temp = str(Path(self.build_temp, extension.name))
        build_ext.build_extension(own, extension)


def packages() -> list[str]:
    """Search each folder by itself, since a source archive or a clone on Windows has no links between them."""
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
    folders = project["tool"]["setuptools"]["package-dir"]
    below = (f"{name}.{package}" for name, folder in folders.items() for package in find_packages(folder))
    return sorted({*folders, *below})


if sysconfig.get_config_var("Py_GIL_DISABLED"):  # it lacks the stable interface that the kernels use
    sys.exit("bitfleet does not support free-threaded Python: use the standard build of Python 3.11 to 3.14")

setup(packages=packages(), cmdclass={"build_ext": ParallelBuild})
