"""Downloads of published data sets from a local test server."""

import functools
import hashlib
import http.server
import os
import tarfile
import threading
from dataclasses import replace

import pytest
from support.batches import sizes
from test_data_files import built, cifar10_files, mnist_files, write

from gosgd.trainers.data.files.downloads import RemoteFile
from gosgd.trainers.data.images import cifar, mnist


@pytest.fixture
def server(tmp_path):
    """Serve a folder over HTTP on localhost, and yield the folder and its URL."""
    folder = tmp_path / "served"
    folder.mkdir()

    class Quiet(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *args):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Quiet, directory=str(folder))) as serving:
        thread = threading.Thread(target=serving.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        yield folder, f"http://127.0.0.1:{serving.server_port}/"
        serving.shutdown()
        thread.join()


def served_at(address):
    """Return the MNIST download spec with its real checksums, but with URLs under `address`."""
    files = {name: RemoteFile(f"{address}{name}.gz", remote.md5) for name, remote in mnist.MNIST.files.items()}
    return replace(mnist.MNIST, files=files)


def md5(path):
    return hashlib.md5(path.read_bytes()).hexdigest()


def test_mnist_is_downloaded_when_asked(tmp_path, server, monkeypatch):
    folder, address = server
    write(folder, mnist_files(), zipped=True)
    files = {name: RemoteFile(f"{address}{name}.gz", md5(folder / f"{name}.gz")) for name in mnist_files()}
    monkeypatch.setattr(mnist, "MNIST", replace(mnist.MNIST, files=files))
    root = tmp_path / "new" / "data"
    assert sizes(built(name="mnist", root=str(root), download=True))[0] == 6
    assert sorted(path.name for path in (root / "mnist").glob("[!.]*")) == sorted(
        f"{name}.gz" for name in mnist_files()
    )
    monkeypatch.setattr(mnist, "MNIST", served_at("http://127.0.0.1:9/"))
    assert sizes(built(name="mnist", root=str(root), download=True))[0] == 6


def test_cifar10_is_downloaded_and_unpacked(tmp_path, server, monkeypatch):
    folder, address = server
    write(tmp_path / "cifar-10-batches-py", cifar10_files())
    with tarfile.open(folder / "cifar.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "cifar-10-batches-py", "cifar-10-batches-py")
    remote = RemoteFile(f"{address}cifar.tar.gz", md5(folder / "cifar.tar.gz"), cifar.unpack)
    monkeypatch.setattr(cifar, "CIFAR10", replace(cifar.CIFAR10, files=dict.fromkeys(cifar.CIFAR10.files, remote)))
    root = tmp_path / "data"
    assert sizes(built(name="cifar10", root=str(root), download=True))[0] == 15
    written = sorted(path.name for path in (root / "cifar-10-batches-py").glob("[!.]*"))
    assert written == sorted(cifar10_files())


def test_download_does_not_write_through_symlinks(tmp_path, server, monkeypatch):
    folder, address = server
    write(folder, mnist_files(), zipped=True)
    files = {name: RemoteFile(f"{address}{name}.gz", md5(folder / f"{name}.gz")) for name in mnist_files()}
    monkeypatch.setattr(mnist, "MNIST", replace(mnist.MNIST, files=files))
    (tmp_path / "mine").write_text("mine")
    shared = tmp_path / "data" / "mnist"
    shared.mkdir(parents=True)
    for name in (".download.lock", *(f".{name}.gz.{os.getpid()}" for name in files)):
        (shared / name).symlink_to(tmp_path / "mine")
    with pytest.raises(ValueError, match=r"cannot download to .*data/mnist: Too many levels of symbolic links"):
        built(name="mnist", root=str(tmp_path / "data"), download=True)
    (shared / ".download.lock").unlink()
    assert sizes(built(name="mnist", root=str(tmp_path / "data"), download=True))[0] == 6
    assert (tmp_path / "mine").read_text() == "mine"
    # Downloaded files get the same permissions as any new file of this user.
    assert {file.stat().st_mode for file in shared.glob("*.gz")} == {(tmp_path / "mine").stat().st_mode}


def test_checksum_mismatch_raises_and_leaves_no_files(tmp_path, server, monkeypatch):
    folder, address = server
    write(folder, mnist_files(), zipped=True)
    monkeypatch.setattr(mnist, "MNIST", served_at(address))
    with pytest.raises(ValueError, match=r"got a file with md5 \w+, expected f68b3c2dcbeaaa9fbdd348bbdeb94873"):
        built(name="mnist", root=str(tmp_path / "data"), download=True)
    assert not list((tmp_path / "data" / "mnist").glob("[!.]*"))


def test_http_404_is_reported_with_url(tmp_path, server, monkeypatch):
    monkeypatch.setattr(mnist, "MNIST", served_at(server[1]))
    with pytest.raises(ValueError, match=r"cannot download http://127.0.0.1:\d+/train-images-idx3-ubyte.gz: .*404"):
        built(name="mnist", root=str(tmp_path / "data"), download=True)


def test_unwritable_data_root_raises(tmp_path):
    (tmp_path / "data").write_text("a file")
    with pytest.raises(ValueError, match=r"cannot download to .*data/mnist"):
        built(name="mnist", root=str(tmp_path / "data"), download=True)
