"""The three strategies of `limits`, the library behind Flask-Limiter and SlowAPI."""

from common import RUN_ID, URL, expect
from limits import parse, storage, strategies


def main():
    store = storage.storage_from_string(URL)
    limit = parse("3/year")
    for strategy in (
        strategies.FixedWindowRateLimiter,
        strategies.MovingWindowRateLimiter,
        strategies.SlidingWindowCounterRateLimiter,
    ):
        limiter = strategy(store)
        for n in range(30):
            user = f"{RUN_ID}-{strategy.__name__}-{n}"
            expect([limiter.hit(limit, user) for _ in range(5)], [True, True, True, False, False])
            expect(limiter.get_window_stats(limit, user).remaining, 0)
            limiter.clear(limit, user)
            expect(limiter.test(limit, user), True)
