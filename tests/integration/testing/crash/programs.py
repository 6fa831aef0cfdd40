"""Programs with a known power-loss bug. Each function returns the arguments of its test, with or without the fix."""

INSERT = """
import sqlite3, sys
database = sqlite3.connect("db", autocommit=True)
database.execute(f"pragma synchronous={sys.argv[1]}")
for number in range(3):
    database.execute("insert into orders values (?)", [number])
    print(number)
"""
CREATE = """
import sqlite3
sqlite3.connect("db").executescript("pragma journal_mode=wal; create table orders (number)")
"""
SELECT = """
import sqlite3, sys
database = sqlite3.connect("db")
assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
assert set(map(int, sys.stdin)) <= {number for (number,) in database.execute("select * from orders")}, "lost an order"
"""
PYTHON = ["python", "-IS", "-c"]


def rename_without_file_fsync(is_fixed):
    return {
        "run": f"echo 2 >new; {'sync new;' * is_fixed} mv new version",
        "check": "test ! -e version || grep -x 2 version",
    }


def rename_without_directory_fsync(is_fixed):
    return {
        "setup": "echo 1 >version",
        "run": f"echo 2 >new; sync new; mv new version; {'sync .;' * is_fixed} echo saved",
        "check": "if grep -q saved; then grep -x 2 version; else grep -x '[12]' version; fi",
    }


def marker_before_data(is_fixed):
    return {
        "run": f"seq 5000 >data; {'sync data .;' * is_fixed} touch complete",
        "check": "test ! -e complete || seq 5000 | cmp - data",
    }


def git_commit(is_fixed):
    setup = "git init -q; git config user.name a; git config user.email a@example.org; echo 1 >f; git add f"
    return {
        "setup": f"{setup}; git commit -qm one" + "; git config core.fsync all" * is_fixed,
        # Not "commit -a", which renames the index without an fsync even with that setting. Only XFS shows it.
        "run": "echo 2 >f; git add f; git commit -qm two",
        "check": "git fsck --no-dangling",
    }


def sqlite_wal(is_fixed):
    return {
        "setup": [*PYTHON, CREATE],
        "run": [*PYTHON, INSERT, "FULL" if is_fixed else "NORMAL"],
        "check": [*PYTHON, SELECT],
    }


PROGRAMS = [rename_without_file_fsync, rename_without_directory_fsync, marker_before_data, git_commit, sqlite_wal]
