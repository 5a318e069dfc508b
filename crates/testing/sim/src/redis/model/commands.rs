//! The single commands of the model.

use std::rc::Rc;

use ringway_resp::request::Request;
use ringway_resp::{Version, parse_integer, write};

use super::{Client, Effect, Server, Value};

const NULL: &[u8] = b"$-1\r\n";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

pub(super) fn is_write(name: &str, request: Request<'_>) -> bool {
    matches!(name, "del" | "flushall" | "restore" | "rpush" | "set" | "unlink")
        || (name == "function" && !request.has_word(1, "LIST"))
}

pub(super) fn needs_memory(name: &str, request: Request<'_>) -> bool {
    matches!(name, "restore" | "rpush" | "set") || (name == "function" && request.has_word(1, "LOAD"))
}

impl Server {
    pub(super) fn execute(
        &mut self,
        id: u64,
        client: &mut Client,
        name: &str,
        request: Request<'_>,
    ) -> Vec<u8> {
        let subcommand = || write::echo(request.word(1)).to_ascii_lowercase();
        match name {
            "hello" => self.hello(id),
            "ping" => b"+PONG\r\n".to_vec(),
            "info" if request.has_word(1, "keyspace") => write::string(self.keyspace()),
            "info" => write::string(self.info() + &self.keyspace()),
            "scan" => self.scan(client.database, request),
            "xrevrange" => self.last_entry(client.database, request.word(1)),
            "command" => command_table(),
            "config" => {
                write::command([request.word(2), if request.has_word(2, "databases") { b"16" } else { b"" }])
            }
            "client" => self.client_command(id, client, &subcommand(), request),
            "function" => self.function(&subcommand(), request),
            "fcall_ro" => {
                self.data.library().map_or_else(|| write::error("ERR Function not found"), write::string)
            }
            "eval" | "evalsha" | "script" => self.script_command(client.database, name, request),
            "multi" | "watch" | "select" => {
                match name {
                    "multi" => client.transaction = Some((Vec::new(), false)),
                    "select" => client.database = parse_integer(request.word(1)).unwrap_or(0) as u8,
                    _ => {
                        let value = self.data.keys.get(&(client.database, request.word(1).into())).cloned();
                        client.watched.push((request.word(1).to_vec(), value));
                    }
                }
                write::OK.to_vec()
            }
            "unwatch" => {
                client.watched.clear();
                write::OK.to_vec()
            }
            "lindex" => {
                client.read_keys.iter_mut().for_each(|keys| _ = keys.insert(request.word(1).into()));
                self.data_command(client.database, name, request)
            }
            _ => self.data_command(client.database, name, request),
        }
    }

    /// A command that scripts can call, too.
    pub(super) fn data_command(&mut self, database: u8, name: &str, request: Request<'_>) -> Vec<u8> {
        let (key, value) = ((database, Rc::from(request.word(1))), request.word(2));
        self.data.offset +=
            u64::from(self.source.is_none() && (name == "publish" || is_write(name, request)));
        if is_write(name, request) {
            self.changed.push((name != "flushall").then(|| Rc::clone(&key.1)));
        }
        match (name, self.data.keys.get_mut(&key)) {
            ("get" | "lindex", None) => NULL.to_vec(),
            ("get", Some(Value::Text(text))) => write::string(text),
            ("lindex", Some(Value::List(list))) => list.last().map_or(NULL.to_vec(), write::string),
            ("get" | "lindex", Some(_)) | ("rpush", Some(Value::Text(_))) => write::error(WRONG_TYPE),
            ("restore", _) => self.restore(key, request.word(3)),
            ("dump", Some(Value::List(list))) => write::string(write::command(list.iter())),
            ("dump", _) => NULL.to_vec(),
            ("pttl", value) => write::integer(if value.is_some() { -1 } else { -2 }),
            ("del" | "unlink", None) => write::integer(0),
            ("del" | "unlink", Some(_)) => {
                self.data.keys.remove(&key);
                self.effects.push(Effect::Deleted(key.1.to_vec()));
                write::integer(1)
            }
            ("set", _) => {
                self.effects.push(Effect::Set(value.into()));
                self.data.keys.insert(key, Value::Text(value.into()));
                write::OK.to_vec()
            }
            ("rpush", _) => {
                let before = self.data.list(database, &key.1).last().cloned();
                self.effects.push(Effect::Pushed { key: key.1.to_vec(), value: value.to_vec(), before });
                let Value::List(list) =
                    self.data.keys.entry(key).or_insert_with(|| Value::List(Rc::default()))
                else {
                    return write::error(WRONG_TYPE);
                };
                Rc::make_mut(list).push(value.into());
                write::integer(list.len())
            }
            ("publish", _) => {
                self.effects.push(Effect::Published(value.to_vec()));
                write::integer(0)
            }
            ("flushall", _) => {
                self.data.keys.clear();
                write::OK.to_vec()
            }
            _ => write::error(&format!("ERR unknown command '{name}'")),
        }
    }

    fn hello(&self, id: u64) -> Vec<u8> {
        let fields = [
            ("server", write::string("redis")),
            ("id", write::integer(id)),
            ("mode", write::string("standalone")),
            ("role", write::string(if self.source.is_some() { "replica" } else { "master" })),
        ];
        write::map(Version::Resp2, &fields)
    }

    pub(super) fn info(&self) -> String {
        let role = match self.source {
            // As behind a frozen primary, the link always looks well.
            Some(source) => format!(
                "slave\r\nmaster_link_status:up\r\nmaster_host:{}\r\nmaster_port:{}",
                source.ip(),
                source.port()
            ),
            None => "master".to_owned(),
        };
        let policy = if self.is_cache && !self.is_full { "maxmemory_policy:allkeys-random\r\n" } else { "" };
        format!(
            "run_id:{}\r\nrole:{role}\r\nconnected_slaves:{}\r\nmaster_replid:{}\r\nmaster_replid2:{}\r\n\
             master_repl_offset:{}\r\nredis_version:7.0.15\r\nused_memory:2\r\nmaxmemory:{}\r\n{policy}",
            self.process,
            u8::from(self.replica_offset.is_some()),
            self.data.history,
            self.former_history,
            self.data.offset,
            if self.is_cache && !self.is_full { 100 } else { u8::from(self.is_full) }
        )
    }

    fn client_command(
        &mut self,
        id: u64,
        client: &mut Client,
        subcommand: &str,
        request: Request<'_>,
    ) -> Vec<u8> {
        let line = |id: u64, client: &Client| format!("id={id} addr=10.9.0.1:{id} name={}\n", client.name);
        match subcommand {
            "info" => write::string(line(id, client)),
            "list" => {
                let others = self.clients.iter().map(|(id, client)| line(*id, client));
                write::string(others.chain([line(id, client)]).collect::<String>())
            }
            "tracking" => {
                client.read_keys = (!request.has_word(3, "BCAST")).then(Default::default);
                client.tracked = Some(request.word(5).to_vec());
                write::OK.to_vec()
            }
            "no-touch" => write::error("ERR unknown subcommand"),
            "unblock" => {
                write::integer(u8::from(self.unblock(parse_integer(request.word(2)).unwrap_or(0) as u64)))
            }
            "kill" => {
                let id = parse_integer(request.word(3)).unwrap_or(0) as u64;
                let is_killed = self.clients.remove(&id).is_some();
                self.effects.extend(is_killed.then_some(Effect::Killed(id)));
                write::integer(u8::from(is_killed))
            }
            _ => {
                client.name = write::echo(request.word(2));
                write::OK.to_vec()
            }
        }
    }

    fn function(&mut self, subcommand: &str, request: Request<'_>) -> Vec<u8> {
        match (subcommand, self.data.library.is_some()) {
            ("list", has_library) => write::array(&Vec::from_iter(
                has_library.then(|| write::command(["library_name", "ringway"])),
            )),
            ("load", true) if !request.has_word(2, "REPLACE") => {
                write::error("ERR Library 'ringway' already exists")
            }
            ("load", _) => {
                let text: Rc<[u8]> = returned_text(request.word(request.word_count() - 1)).into();
                self.effects.push(Effect::Set(Rc::clone(&text)));
                (self.data.library, self.data.offset) = (Some(text), self.data.offset + 1);
                write::string("ringway")
            }
            (_, false) => write::error("ERR Library not found"),
            (_, true) => {
                (self.data.library, self.data.offset) = (None, self.data.offset + 1);
                write::OK.to_vec()
            }
        }
    }
}

/// The last string of a library. A record has no other escape than that of its line end.
fn returned_text(library: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(library)
        .rsplit('\'')
        .nth(1)
        .unwrap_or_default()
        .replace("\\010", "\n")
        .into_bytes()
}

/// The commands of clients, as Redis 6 describes them.
fn command_table() -> Vec<u8> {
    let describe = |(name, flag, key): (&str, &str, i64)| {
        let numbers = [key, key, key].map(write::integer);
        write::array(
            &[&[write::string(name), write::integer(-1), write::command([flag])][..], &numbers].concat(),
        )
    };
    let commands = [
        ("rpush", "write", 1),
        ("del", "write", 1),
        ("lindex", "readonly", 1),
        ("xrevrange", "readonly", 1),
        ("xread", "readonly", 0),
        ("evalsha", "noscript", 0),
        ("publish", "pubsub", 0),
        ("watch", "fast", 1),
    ];
    write::array(&commands.map(describe))
}
