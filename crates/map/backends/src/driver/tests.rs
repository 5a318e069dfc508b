use ringway_control::backends::Backend;
use ringway_topology::{Health, PartitionCount, Weight};
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::list::ListedBackend;
use crate::{BackendLoad, CheckRules, GossipOptions, HttpProbe, Probe};

fn options(addresses: &[SocketAddr]) -> BackendsOptions {
    let listed = addresses.iter().enumerate().map(|(at, address)| {
        ListedBackend::new(format!("web-{}", at + 1).parse().unwrap(), address.to_string().parse().unwrap())
    });
    let settings = ClusterSettings::new("backends".parse().unwrap(), PartitionCount::new(256).unwrap());
    BackendsOptions {
        settings: ClusterSettings { replicas: 2, ..settings },
        id: "proxy-1".parse().unwrap(),
        admin: None,
        version: "1".to_owned(),
        backends: BackendSettings::new(Source::List(listed.collect())),
        connector: CheckConnector::plain(),
        seed: 7,
    }
}

#[tokio::test]
async fn backend_that_fails_its_health_check_is_marked_dead_but_keeps_its_partitions() {
    let alive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses =
        [alive.local_addr().unwrap(), ([127, 0, 0, 1], ringway_testkit::ports::free_port()).into()];
    let backends = Backends::start("backends".to_owned(), options(&addresses), ListContext::default());
    let mut readiness = backends.readiness();
    readiness.wait_for(Readiness::is_ready).await.unwrap();
    let map = backends.snapshot().load();
    assert_eq!(map.nodes().len(), 2);
    assert!(map.partitions().all(|partition| map.owners(partition).as_slice().len() == 2));

    let mut maps = backends.map_changed();
    let snapshot = backends.snapshot();
    let health = || snapshot.load().nodes().iter().map(|node| node.health).collect::<Vec<_>>();
    while health() != [Health::Alive, Health::Dead] {
        maps.changed().await.unwrap();
    }
    assert_eq!(snapshot.load().digest(), map.digest(), "health changes no owner");
    let mut views = backends.views();
    let view =
        views.wait_for(|view| view.backends.as_ref().unwrap().backends[1].check_problem.is_some()).await;
    assert!(view.unwrap().backends.as_ref().unwrap().backends[0].check_problem.is_none());
}

#[tokio::test]
async fn frozen_backend_that_looks_full_gets_the_time_of_a_request_only_once() {
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = options(&[frozen.local_addr().unwrap()]);
    let interval = Duration::from_millis(100);
    options.backends.health = Some(HealthOptions {
        rules: CheckRules { interval, fast_interval: interval, ..CheckRules::default() },
        timeout: Duration::from_millis(20),
        probe: Probe::Http(HttpProbe::get("/")),
        ..HealthOptions::default()
    });
    let request_timeout = 5 * interval;
    let load = BackendLoad {
        responses: 0,
        fast_responses: 0,
        has_open_requests: true,
        is_full: true,
        request_timeout,
    };
    options.connector = CheckConnector::plain().knowing_loads(move |_, _| Some(load));
    let backends = Backends::start("backends".to_owned(), options, ListContext::default());
    let mut views = backends.views();
    let checks = async {
        let mut connections = Vec::new();
        while connections.len() < 20 {
            connections.push(frozen.accept().await.unwrap());
        }
    };
    let short_check = views.wait_for(|view| {
        let problem = view.backends.as_ref().and_then(|it| it.backends.first()?.check_problem.as_ref());
        problem.is_some_and(|problem| problem.ends_with("within 20 ms"))
    });
    tokio::select! {
        biased;
        view = short_check => drop(view.unwrap()),
        () = checks => panic!("each check has waited"),
    }
}

#[tokio::test]
async fn readiness_check_fails_and_names_the_backend_host_that_cannot_be_resolved() {
    let host = "nowhere.invalid:80".parse().unwrap();
    let source = Source::List(vec![ListedBackend::new("web-1".parse().unwrap(), host)]);
    let mut options = options(&[]);
    options.backends.source = source;
    let backends = Backends::start("backends".to_owned(), options, ListContext::default());
    let mut readiness = backends.readiness();
    let state =
        readiness.wait_for(|told| told.to_string().contains("nowhere.invalid")).await.unwrap().clone();
    assert!(!state.is_ready());
}

#[tokio::test]
async fn backend_list_reload_keeps_the_health_of_backends_that_stay_in_the_list() {
    let alive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // A port that is bound but does not listen: connections are refused, and no other process can take the port.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let addresses = [alive.local_addr().unwrap(), closed.local_addr().unwrap()];
    let backends = Backends::start("backends".to_owned(), options(&addresses), ListContext::default());
    let snapshot = backends.snapshot();
    let health =
        || snapshot.load().nodes().iter().map(|node| (node.id.to_string(), node.health)).collect::<Vec<_>>();
    let expected_health = |names: &[(&str, Health)]| {
        names.iter().map(|(name, health)| ((*name).to_owned(), *health)).collect::<Vec<_>>()
    };
    let mut maps = backends.map_changed();
    while health() != expected_health(&[("web-1", Health::Alive), ("web-2", Health::Dead)]) {
        maps.changed().await.unwrap();
    }

    let reloader = backends.reloader();
    let third = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let more = options(&[addresses[0], addresses[1], third.local_addr().unwrap()]).backends;
    assert_eq!(reloader.reload(more.clone()).await, Ok(()));
    let first_two = expected_health(&[("web-1", Health::Alive), ("web-2", Health::Dead)]);
    assert_eq!((health().len(), &health()[..2]), (3, &first_two[..]), "in force when the reload returns");

    let nowhere = ListedBackend::new("web-9".parse().unwrap(), "nowhere.invalid:80".parse().unwrap());
    let unreadable = BackendSettings { source: Source::List(vec![nowhere]), ..more.clone() };
    let problem = reloader.reload(unreadable.clone()).await.unwrap_err();
    assert!(problem.contains("nowhere.invalid") || problem.contains("no list within"), "{problem}");
    assert_eq!(health().len(), 3);
    assert!(backends.views().borrow().backends.as_ref().unwrap().is_former_list);

    // Without health checks every backend counts as alive. With `hold_removed: 0s`, a missing backend is removed at
    // once.
    let two = options(&addresses).backends;
    let unchecked = BackendSettings { hold_removed: Duration::ZERO, health: None, ..two };
    assert_eq!(reloader.reload(unchecked).await, Ok(()));
    assert_eq!(health(), expected_health(&[("web-1", Health::Alive), ("web-2", Health::Alive)]));
}

#[tokio::test]
async fn unusable_entry_is_in_the_view_and_does_not_reach_the_filter() {
    let addresses = [1, 1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let mut options = options(&addresses);
    options.backends.health = None;
    let (sender, mut channels) = mpsc::unbounded_channel();
    let filter: ListFilter = Arc::new(move |listed, placed| _ = sender.send((listed, placed)));
    let context = ListContext { filter: Some(filter), ..ListContext::default() };
    let backends = Backends::start("pools.cache".to_owned(), options, context);
    let (mut listed, _placed) = channels.recv().await.unwrap();
    let Some(Observation::Backends(list)) = listed.recv().await else { panic!("a list was awaited") };
    assert_eq!(list.iter().map(|backend| backend.id.as_str()).collect::<Vec<_>>(), ["web-1", "web-3"]);
    let mut views = backends.views();
    let view = views.wait_for(|view| !view.backends.as_ref().unwrap().unusable.is_empty()).await.unwrap();
    let problem = &view.backends.as_ref().unwrap().unusable[0].problem;
    assert!(problem.starts_with("web-2 has the address 127.0.0.1:1, as web-1 does"), "{problem}");
}

#[tokio::test]
async fn commit_is_refused_while_the_next_process_would_not_know_it() {
    let store = |count: u16| {
        let addresses = Vec::from_iter((1..=count).map(|port| SocketAddr::from(([127, 0, 0, 1], port))));
        let mut options = options(&addresses);
        options.backends.health = None;
        options.backends.set_failover(false);
        options
    };
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.json");
    let state = StateFile::open(path.clone()).unwrap();
    let context = ListContext { state: state.clone(), ..ListContext::default() };
    let backends = Backends::start("backends".to_owned(), store(1), context);
    backends.readiness().wait_for(Readiness::is_ready).await.unwrap();
    let list = backends.reloader();
    list.reload(store(2).backends).await.unwrap();
    let digest = list.pending_change().unwrap().digest;

    state.set_suspended(true);
    assert!(list.commit(&digest).await.unwrap_err().contains("a hot restart is under way"));
    state.set_suspended(false);

    // No file can replace a directory.
    std::fs::remove_file(&path).unwrap();
    std::fs::create_dir(&path).unwrap();
    assert!(list.commit(&digest).await.unwrap_err().contains("a restart would take the commit back"));
    assert_eq!(backends.snapshot().load().nodes().len(), 1);

    std::fs::remove_dir(&path).unwrap();
    list.commit(&digest).await.unwrap();
    assert_eq!(backends.snapshot().load().nodes().len(), 2);
}

#[tokio::test]
async fn unknown_backends_are_a_new_pool_only_in_a_written_list_after_a_cold_start() {
    let first_owner = async |source: Source, state: &StateFile, (name, port): (&str, u16)| {
        let mut options = options(&[]);
        options.backends = BackendSettings { health: None, ..BackendSettings::new(source) };
        options.backends.set_failover(false);
        let backend = Backend {
            id: name.parse().unwrap(),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            host: None,
            weight: Weight::ONE,
            zone: None,
            drain: false,
            metadata: BTreeMap::new(),
            facts: Default::default(),
        };
        let (sender, mut channels) = mpsc::unbounded_channel();
        let filter: ListFilter = Arc::new(move |listed, placed| _ = sender.send((listed, placed)));
        let context = ListContext { filter: Some(filter), state: state.clone(), ..ListContext::default() };
        let backends = Backends::start("backends".to_owned(), options, context);
        let (_listed, placed) = channels.recv().await.unwrap();
        placed.send(Observation::Backends(vec![backend])).await.unwrap();
        backends.readiness().wait_for(Readiness::is_ready).await.unwrap();
        backends.snapshot().load().nodes()[0].id.to_string()
    };
    let written = Source::List(Vec::new());
    let registry = Source::Gossip(GossipOptions::default());
    for (source, is_hot, expected) in
        [(&written, false, "new"), (&written, true, "old"), (&registry, false, "old")]
    {
        let state = StateFile::default();
        first_owner(source.clone(), &state, ("old", 1)).await;
        if is_hot {
            state.inherit(&state.export()).unwrap();
        }
        assert_eq!(
            first_owner(source.clone(), &state, ("new", 2)).await,
            expected,
            "{source}, hot: {is_hot}"
        );
    }
}
