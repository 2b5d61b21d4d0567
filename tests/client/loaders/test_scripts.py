"""A script's function has the key of its module's function. Each takes only the results of its own code."""

import pytest

from tests.support.slow_rows import calmly, two_clients


def load_of(client, runs, word, name="__main__", size=1, **options):
    """Return the cached function of a file `main.py`, whose code has `word`."""
    scope = {"__name__": name, "__file__": f"/{word}/main.py", "runs": runs, "size": size}
    text = f"async def load(number):\n    runs.append({word!r})\n    return {word!r} * size"
    exec(compile(text, scope["__file__"], "exec"), scope)
    return client.cached(ttl=600, **options)(scope["load"])


@pytest.mark.parametrize(
    ("namespace", "size", "tags"),
    [("default", 1, None), ("default", 1, ["all"]), ("default", 1_100_000, None), ("exact", 1, None)],
)
def test_two_scripts_with_one_file_name_get_their_own_results(namespace, size, tags):
    async def program(cluster):
        one, other = await two_clients(cluster, namespace)
        runs = []
        for client, word in ((one, "a"), (other, "a"), (other, "b"), (one, "b"), (one, "a")):
            assert await load_of(client, runs, word, size=size, tags=tags)(7) == word * size
        assert runs == ["a", "b", "a"]

    calmly(program)


def test_a_program_that_imports_a_script_gets_and_invalidates_its_results():
    async def program(cluster):
        one, other = await two_clients(cluster)
        runs = []
        script, imported = load_of(one, runs, "a"), load_of(other, runs, "a", "main")
        assert (await script(7), await imported(7), await script(7), runs) == ("a", "a", "a", ["a"])
        await imported.invalidate(7)
        assert (await script(7), runs) == ("a", ["a", "a"])

        namesake = load_of(other, runs, "b", "main")
        assert (await namesake(7), await other.get(namesake.key_of(7)), await script(7)) == ("b", None, "a")

    calmly(program)


def test_scripts_share_the_results_of_a_key_that_they_give():
    async def program(cluster):
        one, other = await two_clients(cluster)
        loads = [load_of(client, [], word, key="word:{number}") for client, word in ((one, "a"), (other, "b"))]
        assert [await load(7) for load in loads] == ["a", "a"]
        assert await other.get("word:7") == "a"

    calmly(program)
