"""Django's cache, and sessions that are stored in the cache."""

import django
from common import RUN_ID, URL, expect
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache


def main():
    settings.configure(
        SECRET_KEY="test",
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}},
    )
    django.setup()
    values = {f"{RUN_ID}:{n}": n for n in range(100)}
    cache.set_many(values)
    expect(cache.get_many([*values, "missing"]), values)
    for key, value in values.items():
        expect((cache.add(key, 0), cache.incr(key, 5), cache.touch(key)), (False, value + 5, True))
    cache.delete_many(values)
    expect(cache.get_many(values), {})

    for user in range(30):
        session = SessionStore()
        session["user"] = user
        session.save()
        session.cycle_key()
        key = session.session_key
        expect(SessionStore(key).get("user"), user)
        session.flush()
        expect(session.exists(key), False)
