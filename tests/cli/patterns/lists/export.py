"""Writes the tables in this folder with the programs that they are named after.

Needs pandas, numpy and duckdb, and a PostgreSQL server that `psql` can reach.
The files are from pandas 3.1, numpy 2.4, DuckDB 2.0 and PostgreSQL 15.
"""

import subprocess
from collections.abc import Callable
from pathlib import Path

import duckdb
import numpy as np
import pandas as pd

FOLDER = Path(__file__).parent
AWKWARD = ["a b", "c,d", "it's", 'say "x"', "back\\slash", "é", "NULL", "{x}", "[y]", "line\nbreak"]
ROWS = [
    ("plain", ["e1", "e2"], 0.5, [0.5, -1.0, 1e-7]),
    ("single", ["only one"], 0.5, [2.0]),
    ("empty", [], 0.5, []),
    ("missing", None, 0.5, None),
    ("awkward", AWKWARD, 0.5, [number / 4 for number in range(40)]),
]
COLUMNS = ["pattern", "episodes", "confidence", "embedding"]
TABLE = (
    "create temporary table t (pattern text, episodes text[], confidence real, embedding real[])"
)


def with_pandas(name: str, episodes: Callable[..., object], numbers: Callable[..., object]) -> None:
    frame = pd.DataFrame(ROWS, columns=COLUMNS)
    frame["episodes"] = [None if row[1] is None else episodes(row[1]) for row in ROWS]
    frame["embedding"] = [None if row[3] is None else numbers(row[3]) for row in ROWS]
    frame.to_csv(FOLDER / f"{name}.csv")


def with_duckdb(name: str, rows: list[tuple[object, ...]]) -> None:
    database = duckdb.connect()
    database.execute(TABLE)
    database.executemany("insert into t values (?, ?, ?, ?)", rows)
    database.execute(f"copy t to '{FOLDER / name}.csv'")


def literal(value: object) -> str:
    if isinstance(value, list):
        return f"array[{', '.join(map(literal, value))}]" if value else "'{}'"
    if isinstance(value, str):
        return f"$${value}$$"
    return "null" if value is None else str(value)


def with_postgresql(name: str, rows: list[tuple[object, ...]]) -> None:
    values = ", ".join(f"({', '.join(map(literal, row))})" for row in rows)
    script = f"{TABLE}; insert into t values {values}; copy t to stdout csv header;"
    output = subprocess.check_output(["psql", "--quiet"], input=script.encode())
    (FOLDER / f"{name}.csv").write_bytes(output)


def scalars(values: list[object]) -> list[object]:
    return list(np.array(values))


with_pandas("pandas-lists", list, list)
with_pandas("pandas-sets", set, tuple)
with_pandas("pandas-tuples", tuple, tuple)
with_pandas("numpy-arrays", np.array, np.array)
with_pandas("numpy-scalars", scalars, scalars)
with_duckdb("duckdb", [*ROWS])
with_postgresql("postgresql", [*ROWS])

with_duckdb("missing-duckdb", [("p", ["e1", None], 0.5, None)])
with_postgresql("missing-postgresql", [("p", ["e1"], 0.5, [1.0, None])])
for name, row in {
    "missing-pandas": ("p", ["e1", None], 0.5, None),
    "missing-numpy": ("p", ["e1"], 0.5, np.array([1.0, np.nan])),
    "abbreviated-episodes": ("p", np.array([f"e{number}" for number in range(2000)]), 0.5, None),
    "abbreviated-embedding": ("p", ["e1"], 0.5, np.arange(1536) / 3),
}.items():
    pd.DataFrame([row], columns=COLUMNS).to_csv(FOLDER / f"{name}.csv")
