"""Tests of multiple processes, forks, threads and signals."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import consilience


def run(code: str, *arguments: object, **environment: str) -> str:
    """Run a program, and return what it prints."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.check_output(
        command, stderr=subprocess.STDOUT, text=True, timeout=60, env=os.environ | environment
    )


def test_closing_a_store_closes_its_spaces(tmp_path: Path) -> None:
    with consilience.open(tmp_path / "store", connect=False) as store:
        space = store["default"]
        space.observe("a", text="1")
        watch = threading.Thread(target=lambda: list(space.watch()))
        watch.start()
    watch.join(timeout=30)
    assert not watch.is_alive()
    for call in (lambda: space["a"], lambda: len(space), store.spaces):
        with pytest.raises(consilience.ClosedError, match="the store is closed"):
            call()
    store.close()
    with consilience.open(tmp_path / "store", connect=False) as store:
        assert store["default"]["a"].text == "1"


def test_the_first_import_can_be_on_a_thread_that_ends(tmp_path: Path) -> None:
    code = """if True:
        import sys, threading, time
        def request(number):
            import consilience
            with consilience.open(sys.argv[1], connect=False) as store:
                consilience.Memory(store).remember(f"Asked question {number}")
            print(number)
        for number in range(10):
            thread = threading.Thread(target=request, args=[number])
            thread.start()
            thread.join()
            # `join` returns before the system has destroyed the thread.
            time.sleep(0.1)
    """
    assert run(code, tmp_path).split() == [str(number) for number in range(10)]


def test_several_processes_use_one_store(tmp_path: Path) -> None:
    code = """if True:
        import sys, consilience
        with consilience.open(sys.argv[1], connect=False) as store:
            store["default"].observe(sys.argv[2], text="from another process")
            print(len(store["default"]))
    """
    with consilience.open(tmp_path, connect=False) as store:
        assert run(code, tmp_path, "a") == "1\n"
        assert "a" in store["default"]
    assert run(code, tmp_path, "b") == "2\n"


def test_filters_and_beliefs_work_through_another_process(tmp_path: Path) -> None:
    code = """if True:
        import sys, consilience
        with consilience.open(sys.argv[1], connect=False) as store:
            space = store["default"]
            [(hit, _)] = space.similar([1, 0], filter={"year": {"$gt": 2020}})
            [belief] = space.current_beliefs()
            print(hit.id, len(belief.members))
    """
    with consilience.open(tmp_path, connect=False) as store:
        store["default"].observe("old", embedding=[1, 0], metadata={"year": 2019})
        store["default"].observe("new", embedding=[1, 0], metadata={"year": 2024})
        assert run(code, tmp_path) == "new 2\n"


def test_an_error_names_its_reason(tmp_path: Path) -> None:
    code = """if True:
        import os, signal, sys, consilience
        store = consilience.open(sys.argv[1], connect=False)
        os.kill(os.getpid(), signal.SIGSTOP)
    """
    with subprocess.Popen([sys.executable, "-c", code, tmp_path]) as child:
        try:
            os.waitpid(child.pid, os.WUNTRACED)
            with pytest.raises(consilience.LockedError) as raised:
                consilience.open(tmp_path, connect=False)
        finally:
            child.kill()
    assert raised.value.reason == "process_suspended"
    assert consilience.InvalidError("why").reason is None


def write_in_child(space: consilience.Space, number: int) -> int:
    space.observe(f"child-{number}", text="from a child")
    return len(space)


def test_children_use_the_store_of_their_parent(tmp_path: Path) -> None:
    with consilience.open(tmp_path, connect=False) as store:
        space = store["default"]
        space.observe("parent", text="1")
        context = multiprocessing.get_context("fork")
        children = [context.Process(target=write_in_child, args=(space, n)) for n in range(3)]
        for child in children:
            child.start()
        for child in children:
            child.join(timeout=60)
        assert [child.exitcode for child in children] == [0, 0, 0]
        assert len(space) == 4


def test_a_fork_leaves_sockets_blocking(tmp_path: Path) -> None:
    code = """if True:
        import os, socket, sys, consilience
        with consilience.open(sys.argv[1], connect=False):
            own, other = socket.socketpair()
            socket.setdefaulttimeout(5)

            # gevent replaces the class with one that never blocks.
            class Cooperative(socket.socket):
                def __init__(self, *arguments, **options):
                    super().__init__(*arguments, **options)
                    self.setblocking(False)

            socket.socket = Cooperative
            if os.fork() == 0:
                os._exit(0)
            os.wait()
            print("blocking:", os.get_blocking(own.fileno()))
    """
    assert "blocking: True" in run(code, tmp_path)


@pytest.mark.parametrize("ip", ["127.0.0.1", "0.0.0.0"])
def test_a_forked_child_releases_only_the_ports_of_nodes(tmp_path: Path, ip: str) -> None:
    code = f"""if True:
        import os, socket, sys, consilience
        own = socket.create_server(("127.0.0.1", 0))
        store = consilience.open(sys.argv[1], connect=False)
        store.connect(listen=["/ip4/{ip}/tcp/0"], mdns=False)
        port = consilience._native.listening_addresses()[0][1]
        parent, child = socket.socketpair()
        if os.fork() == 0:
            parent.close()
            child.send(own.getsockname()[0].encode())
            os._exit(len(child.recv(1)))
        child.close()
        print(parent.recv(100).decode())
        store.close()
        socket.create_server(("{ip}", port)).close()
    """
    assert run(code, tmp_path, PYTHONWARNINGS="ignore") == "127.0.0.1\n"


def test_a_forked_child_neither_closes_nor_reuses_inherited_handles(tmp_path: Path) -> None:
    code = """if True:
        import os, sys, consilience
        space = consilience.open(sys.argv[1], connect=False)["default"]
        space.observe("a", text="1")
        log = open(sys.argv[1] + "/program.log", "w")
        watch, patterns = space.watch(timeout=0), iter(space)
        closed = consilience.open(sys.argv[1] + "-2", connect=False)
        closed.close()
        if os.fork() == 0:
            log.write("the files of the program stay open")
            log.flush()
            for call in [lambda: next(watch), lambda: watch.cursor, lambda: next(patterns)]:
                try:
                    call()
                except consilience.InvalidError as error:
                    assert "parent process" in str(error)
                else:
                    sys.exit(1)
            try:
                closed.spaces()
            except consilience.ClosedError:
                del watch, patterns, space, closed
                sys.exit(0)
            sys.exit(2)
        print(os.waitstatus_to_exitcode(os.wait()[1]))
        print(next(patterns).id)
    """
    assert run(code, tmp_path / "store") == "0\na\n"
    assert (tmp_path / "store" / "program.log").read_text().startswith("the files")


def test_a_forked_child_does_not_use_the_worker_thread_of_its_parent(tmp_path: Path) -> None:
    code = """if True:
        import os, sys, time, consilience
        space = consilience.open(sys.argv[1], connect=False)["default"]
        space.observe("a", text="1")
        assert len(space) == 1
        time.sleep(0.02)
        if os.fork() == 0:
            os._exit(len(space))
        print(os.waitstatus_to_exitcode(os.wait()[1]))
    """
    assert run(code, tmp_path, PYTHONWARNINGS="ignore") == "1\n"


def test_a_child_can_outlive_its_parent(tmp_path: Path) -> None:
    code = """if True:
        import os, sys, time, consilience
        store = consilience.open(sys.argv[1], connect=False)
        space = store["default"]
        space.observe("parent", text="1")
        parent = os.getpid()
        if os.fork() == 0:
            # Release the output pipe, so that `run` returns when the parent exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
            os.dup2(1, 2)
            while os.getppid() == parent:
                time.sleep(0.01)
            space.observe("child", text="2")
            store.close()
    """
    run(code, tmp_path)
    with consilience.open(tmp_path, connect=False) as store:
        until = time.monotonic() + 60
        while "child" not in store["default"]:
            assert time.monotonic() < until
            time.sleep(0.05)


def test_a_program_can_exit_while_threads_use_the_store(tmp_path: Path) -> None:
    code = """if True:
        import sys, threading, time, consilience
        space = consilience.open(sys.argv[1], connect=False)["default"]
        def write():
            for number in range(1_000_000):
                space.observe(f"{threading.get_ident()}-{number}", text="x")
        for work in [write, write, write, lambda: list(space.watch())]:
            threading.Thread(target=work, daemon=True).start()
        time.sleep(0.2)
    """
    run(code, tmp_path)
    with consilience.open(tmp_path, connect=False) as store:
        assert len(store["default"]) > 0


def test_ctrl_c_interrupts_a_watch(space: consilience.Space) -> None:
    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
    watch = space.watch(space.cursor())
    with pytest.raises(KeyboardInterrupt):
        next(watch)


def test_ctrl_c_during_a_write_reports_its_status(tmp_path: Path) -> None:
    with consilience.open(tmp_path / "store", connect=False) as store:
        space = store["default"]
        new = [consilience.Observation(f"p{n}", text="long " * 100) for n in range(50_000)]
        start = time.monotonic()
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt) as interrupt:
            space.observe_all(new)
        assert time.monotonic() - start < 1
        assert "continues in the background" in "".join(interrupt.value.__notes__)
        while not len(space):
            time.sleep(0.1)
        assert len(space) == len(new)


def test_ctrl_c_interrupts_wait_in_sync(tmp_path: Path) -> None:
    start = time.monotonic()
    with consilience.open(tmp_path, connect=False) as store:
        store.connect(listen=["/ip4/127.0.0.1/tcp/0"], mdns=False)
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            store.wait_in_sync(60)
        assert len(store["default"]) == 0
    # Neither the next call nor closing the store waits for the abandoned call.
    assert time.monotonic() - start < 30


# Each write waits 200 ms for the disk.
SLOW_DISK = "#include <unistd.h>\nint fdatasync(int file) { usleep(200000); return fsync(file); }"


@pytest.mark.skipif(sys.platform != "linux", reason="replaces a function of glibc")
def test_slow_writes_do_not_block_other_threads(tmp_path: Path) -> None:
    source, library = tmp_path / "slow.c", tmp_path / "slow.so"
    source.write_text(SLOW_DISK)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    code = """if True:
        import sys, threading, time, consilience
        with consilience.open(sys.argv[1], connect=False) as store:
            space = store["default"]
            space.observe("a", text="1")
            end, writes, reads, pauses = time.monotonic() + 2, [], [], []
            def repeat(work, times):
                while (start := time.monotonic()) < end:
                    work()
                    times.append(time.monotonic() - start)
            works = [(lambda: space.observe("a", episodes=[str(time.monotonic())]), writes)] * 4
            works += [(lambda: space["a"], reads)] * 4
            threads = [threading.Thread(target=repeat, args=work) for work in works]
            for thread in threads:
                thread.start()
            repeat(lambda: time.sleep(0.001), pauses)
            for thread in threads:
                thread.join()
            print(min(writes), max(reads), max(pauses))
    """
    times = run(code, tmp_path / "store", LD_PRELOAD=str(library))
    fastest_write, slowest_read, longest_pause = map(float, times.split())
    assert fastest_write > 0.15
    assert slowest_read < 0.15
    assert longest_pause < 0.15
