"""Uses a console that replicates tests/integration/tablets/console_sql/shop.sql. It takes its port and token."""

import asyncio
import datetime
import sys

import adbc_driver_postgresql.dbapi
import asyncpg
import pandas
import sqlalchemy

ADDRESS = f"postgres:{sys.argv[2]}@127.0.0.1:{sys.argv[1]}/shop"


def adbc():
    with adbc_driver_postgresql.dbapi.connect(f"postgresql://{ADDRESS}") as connection:
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT id, stage, total, total::float8, id > 1, date '2026-01-01' + id,"
                " timestamp '2026-01-01 12:00', ARRAY[id] FROM sale WHERE id = 1"
            )
            row = cursor.fetchone()
    day, noon = datetime.date(2026, 1, 2), datetime.datetime(2026, 1, 1, 12)
    assert row == (1, "paid", "1.5", 1.5, False, day, noon, [1]), row


async def pool():
    async with asyncpg.create_pool(f"postgresql://{ADDRESS}", min_size=1, max_size=1) as pool:
        for stage, count in [("paid", 7), ("void", 6)]:
            assert await pool.fetchval("SELECT count(*) FROM sale WHERE stage = $1", stage) == count


def frames():
    engine = sqlalchemy.create_engine(f"postgresql+psycopg://{ADDRESS}")
    frame = pandas.DataFrame({"id": [1, 2], "name": ["a", "b"]})
    # There are no indexes.
    frame.to_sql("frame", engine, index=False)
    frame.to_sql("frame", engine, index=False, if_exists="append")
    assert sorted(pandas.read_sql_table("frame", engine)["name"]) == ["a", "a", "b", "b"]
    stage = sqlalchemy.inspect(engine).get_columns("sale_low")[1]["type"]
    assert stage.enums == ["draft", "open", "paid", "void"], stage


adbc()
asyncio.run(pool())
frames()
