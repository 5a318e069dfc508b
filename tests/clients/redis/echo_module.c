/* A Redis module whose commands have the names and the declared keys of RedisJSON, RediSearch and RedisTimeSeries.
 * Each command returns its arguments but the last one. The module API is looked up by name, so no header is needed. */

typedef int (*Command)(void *context, void **words, int count);

static int (*create_command)(void *, const char *, Command, const char *, int, int, int);
static void (*set_attributes)(void *, const char *, int, int);
static int (*reply_with_array)(void *, long);
static int (*reply_with_string)(void *, void *);

static int echo(void *context, void **words, int count) {
    reply_with_array(context, count < 2 ? 0 : count - 2);
    for (int position = 1; position < count - 1; position++) {
        reply_with_string(context, words[position]);
    }
    return 0;
}

int RedisModule_OnLoad(void *context) {
    int (*get_api)(const char *, void *) = *(void **)context;
    get_api("RedisModule_CreateCommand", &create_command);
    get_api("RedisModule_SetModuleAttribs", &set_attributes);
    get_api("RedisModule_ReplyWithArray", &reply_with_array);
    get_api("RedisModule_ReplyWithString", &reply_with_string);
    set_attributes(context, "echo", 1, 1);

    const char *with_first_key[] = {"JSON.MGET", "FT.CREATE", "FT.SEARCH", "TS.CREATERULE"};
    int status = create_command(context, "TS.MRANGE", echo, "readonly", 0, 0, 0);
    for (int index = 0; index < 4; index++) {
        status |= create_command(context, with_first_key[index], echo, "readonly", 1, 1, 1);
    }
    return status;
}
