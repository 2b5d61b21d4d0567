"""The library's own reads have no row."""

import sim


def test_a_deleted_shared_map_gives_a_program_no_hit():
    async def program(cluster):
        cart = (await cluster.client()).map_("cart")
        await cart.set("tea", b"1")
        await cart.delete()
        assert not await cart.items()

    summary = sim.run(program=program, faults=0, share_maps=True).summary()
    assert (summary["error"], summary["read_ops"], summary["hit"]) == ("", 1, 0)
