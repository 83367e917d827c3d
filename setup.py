"""Distribution `gosgd`: one package, whose subpackages are links to the repository's top-level folders.

src/gosgd is a link to the package. An editable installation puts src on Python's path. Otherwise a checkout with the
name gosgd would hide the package from scripts beside it.
"""

import shutil

from setuptools import find_packages, setup

PACKAGES = find_packages("src", include=["gosgd", "gosgd.*"])
if "gosgd.launch" not in PACKAGES:
    raise SystemExit(
        "gosgd/launch is no folder: this copy has lost its symbolic links, as in a ZIP archive or with git on Windows;"
        " clone the repository on Linux (or with git clone -c core.symlinks=true), or take the .tar.gz"
    )
shutil.rmtree("build/lib", ignore_errors=True)  # left by the last build; all modules in it would be installed
setup(
    packages=PACKAGES,
    package_dir={"": "src"},
    package_data={
        "gosgd": ["py.typed"],
        "gosgd.configs": ["*.yaml", "sweeps/*.yaml"],
        "gosgd.launch.cli": ["*.bash", "*.zsh", "*.fish"],
        "gosgd.launch.cluster": ["*.sh", "*.yaml"],
        "gosgd.launch.experiments.report": ["*.html"],
    },
    zip_safe=False,
)
