"""Distribution `gosgd`: one package, whose subpackages are links to the repository's top-level folders.

src/gosgd is a link to the package. An editable installation puts src on Python's path. Otherwise a checkout with the
name gosgd would hide the package from scripts beside it.
"""

import shutil

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py


class BuildWithImportHook(build_py):
    """Also installs the .pth file that activates src/gosgd_old_names.py; setuptools has no option for such files."""

    def run(self) -> None:
        super().run()
        # An editable wheel contains only what is in the folder of the command `install`.
        folder = self.get_finalized_command("install").install_lib if self.editable_mode else self.build_lib
        self.copy_file("src/gosgd_old_names.pth", folder)

    def get_source_files(self) -> list[str]:
        return [*super().get_source_files(), "src/gosgd_old_names.pth"]


PACKAGES = find_packages("src", include=["gosgd", "gosgd.*"])
if "gosgd.launch" not in PACKAGES:
    raise SystemExit(
        "gosgd/launch is no folder: this copy has lost its symbolic links, as in a ZIP archive or with git on Windows;"
        " clone the repository on Linux (or with git clone -c core.symlinks=true), or take the .tar.gz"
    )
shutil.rmtree("build/lib", ignore_errors=True)  # left by the last build; all modules in it would be installed
setup(
    packages=PACKAGES,
    py_modules=["gosgd_old_names"],
    cmdclass={"build_py": BuildWithImportHook},
    package_dir={"": "src"},
    package_data={
        "gosgd": ["py.typed", "moved_names.txt"],
        "gosgd.configs": ["*.yaml", "sweeps/*.yaml"],
        "gosgd.launch.cli": ["*.bash", "*.zsh", "*.fish"],
        "gosgd.launch.cluster": ["*.sh", "*.yaml"],
        "gosgd.launch.report": ["*.html"],
    },
    zip_safe=False,
)
