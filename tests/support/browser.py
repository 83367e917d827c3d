"""Headless Chromium, for pages that are local files."""

import os
import subprocess

from support.optional_software import need_chromium


def browse(url, profile, *options):
    """Open a page with a profile in the given folder, and return what Chromium prints."""
    command = [need_chromium(), "--headless", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run"]
    # The pages need no network, and the browser must not contact its vendor.
    command += ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
    command += ["--host-resolver-rules=MAP * ~NOTFOUND", "--no-proxy-server"]
    if os.geteuid() == 0:  # Chromium does not start as root with its sandbox
        command.append("--no-sandbox")
    command += [f"--user-data-dir={profile}", *options, url]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
