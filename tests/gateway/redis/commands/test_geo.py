"""The ranges of scores that a search reads contain all places in its area."""

from random import Random

from quorumcache.gateway.redis.commands.geo.grid import LATITUDE_MAX, Area, GeoPosition, position_of, score_of


def test_no_place_inside_an_area_is_missed_even_at_the_edges_of_the_map() -> None:
    draw, inside = Random(1), 0
    for _ in range(400):
        center = GeoPosition(
            draw.choice((-180, 180, draw.uniform(-180, 180))),
            draw.choice((-LATITUDE_MAX, LATITUDE_MAX, draw.uniform(-85, 85), draw.uniform(-85, 85))),
        )
        reach_m, is_circle = 10 ** draw.uniform(-1, 7.5), draw.random() < 0.5
        area = Area(center, reach_m, reach_m if is_circle else reach_m * draw.uniform(0.1, 3), is_circle)
        ranges = area.score_ranges()
        assert len(ranges) == len(set(ranges)) <= 12
        for _ in range(20):
            east, north = (draw.uniform(-size, size) * reach_m / 1e5 for size in (draw.choice((0, 1, 12)), 1.5))
            longitude = (center.longitude + east + 180) % 360 - 180 if east else center.longitude
            score = float(
                score_of(GeoPosition(longitude, max(min(center.latitude + north, LATITUDE_MAX), -LATITUDE_MAX)))
            )
            if area.contains(position_of(score)):
                inside += 1
                assert any(float(least) <= score < float(end) for least, end in ranges), (area, score)
    assert inside > 2000
