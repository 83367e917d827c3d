"""Opens local HTML files in headless Chromium."""

import os
import subprocess

from support.optional_software import need_chromium


def browse(url, profile, *options):
    """Open a page, using the folder `profile` as the browser profile, and return Chromium's standard output."""
    command = [need_chromium(), "--headless", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run"]
    # The pages need no network, and the browser must not contact its vendor.
    command += ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
    command += ["--host-resolver-rules=MAP * ~NOTFOUND", "--no-proxy-server"]
    if os.geteuid() == 0:  # Chromium refuses to start as root unless its sandbox is disabled
        command.append("--no-sandbox")
    command += [f"--user-data-dir={profile}", *options, url]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
