//! The public names of the libraries. Programs written for a released commit use them, so each name stays.
//!
//! The test is that this file compiles. Add new public names here; never remove one.

#![expect(unused_imports, deprecated, reason = "each name is only looked up")]

const _: () = {
    use ringway_kv::{
        CHUNK_BYTES, DumpCounts, DumpError, DumpScope, Dumped, Durability, FATAL_EXIT_CODE, FatalHook,
        KvExport, KvImport, KvOptions, KvStore, KvUpload, KvValue, LiveDump, NodeDump, OpenError,
        ReplicatedStore, dump_format,
    };
};
const _: () = {
    use ringway_member::{
        Binding, ClaimFeed, ClaimHint, ClusterView, Fatal, FatalReason, Goodbye, KEYS_MAX, Key, KeyHolder,
        KeyId, KeyMark, KeyOrder, KeyRefusal, Keyring, KeyringView, KeysOrdered, Member, MemberHandle,
        MemberKind, MemberOptions, MemberStats, MemberStatus, NONCE_BYTES, NodeRecord, Nonce, Order,
        OrderPhase, OwnershipView, PURPOSE_BYTES, Pause, PlaneEvent, PlaneStats, Readiness, RecordFileError,
        SEAL_BYTES, StartError, Unopened, advertise_ip,
    };
};
const _: () = {
    use ringway_member::clock::{Clock, wall_generation};
};
const _: () = {
    use ringway_member::lookup::lookup;
};
const _: () = {
    use ringway_node::{
        ContentType, Delete, DeleteOutcome, EXPORT_PATH, EarlyCrashes, Etag, EtagList, FailedPrecondition,
        ForceOutcome, Forced, Identity, IdentityError, KEY_PATH, MESSAGES_PATH, Node, NodeError, NodeOptions,
        NodeParts, NodeRefusal, OwnerError, OwnerHandle, OwnerOptions, OwnerParts, PartitionReport,
        PartitionStore, Precondition, Put, PutOutcome, Refusal, StoreError, StoreStats, Unmet, Upload,
        VALUE_PATH, ValueMeta,
    };
};
const _: () = {
    use ringway_node::contract::{
        RINGWAY_AFTER, RINGWAY_CLAIM, RINGWAY_EPOCH, RINGWAY_FORWARD, RINGWAY_OUTCOME, RINGWAY_PARTITION,
        RINGWAY_POSITION, RINGWAY_READS, RINGWAY_REQUEST_ID, RINGWAY_STALENESS,
    };
};
const _: () = {
    use ringway_node::early_crashes::{EARLY_CRASHES_FILE, EarlyCrashes};
};
const _: () = {
    use ringway_node::identity::{
        BALLAST_FILE, DirectoryLock, IDENTITY_FILE, IDENTITY_FORMAT, Identity, IdentityError, LOCK_FILE,
        STARTS_MAX, read_owner, write_durably,
    };
};
const _: () = {
    use ringway_node::node::{KEY_PATH, Node, NodeError, NodeOptions, NodeParts};
};
const _: () = {
    use ringway_node::owner::{
        EVENTS_BEHIND_MAX, ForceOutcome, Forced, Gauges, MemberBridge, OwnerError, OwnerHandle, OwnerOptions,
        OwnerParts, OwnerStats, PartitionReport, Tie,
    };
};
const _: () = {
    use ringway_node::ownership::{
        Acceptor, Admission, AppendResult, Applied, Ballot, Claim, Copy, CopyProgress, CopyTag, DiskBatch,
        DiskOp, Entry, Envelope, Event, FORCE_AFTER_LEASES, FORCED_EPOCH_GAP, ForceRefusal, ImportOrder,
        Message, MovePhase, MoveProgress, Op, Ownership, OwnershipOptions, PartitionStatus, Position,
        ReadPermit, Recovered, RecoveredPartition, Reply, RequestId, Role, Stats, Ticket, Timing, Token,
        Visible, Wishes, WriteOutcome, WriteRequest, Written,
    };
};
const _: () = {
    use ringway_node::ownership::disk::{
        Applied, DiskBatch, DiskOp, Recovered, RecoveredPartition, Ticket, Written,
    };
};
const _: () = {
    use ringway_node::ownership::message::{
        APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, AppendResult, CopyProgress, Envelope, Message,
    };
};
const _: () = {
    use ringway_node::ownership::wire::{
        BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, ENTRIES_MAX, HEAD_BYTES_MAX, Head, PAYLOAD_BYTES_MAX,
        POSITIONS_MAX, WHY_BYTES_MAX, WIRE_VERSION, WireError, put_export, put_message, put_position,
        read_export, read_messages, read_position,
    };
};
const _: () = {
    use ringway_node::precondition::{
        ETAG_BYTES_MAX, ETAGS_MAX, Etag, EtagList, FailedPrecondition, ListedTag, Precondition,
        PreconditionError, Unmet,
    };
};
const _: () = {
    use ringway_node::priority::{behind_requests, give_way, lower_thread_priority, run_at_low_priority};
};
const _: () = {
    use ringway_node::private::private_file;
};
const _: () = {
    use ringway_node::problem::{ALLOW, NodeRefusal, Refusal};
};
const _: () = {
    use ringway_node::replica::{
        DecodeError, Export, ExportChecksum, ExportFrame, ExportedResult, ExportedRouter, ExportedValue,
        FRAME_BYTES_MAX, Import, PartitionStats, REPLICATED_VALUE_BYTES_MAX, RESULT_BYTES_MAX,
        ROUTER_RESULTS_MAX, ReplicaStore, Unreadable, WriteCallback, WriteDone, WriteOp, WriteResult,
    };
};
const _: () = {
    use ringway_node::store::{
        CONTENT_TYPE_BYTES_MAX, ContentType, Delete, DeleteOutcome, PartitionStore, Put, PutOutcome,
        StoreError, StoreStats, Upload, ValueMeta,
    };
};
const _: () = {
    use ringway_proxy::{
        ADDED_BYTES_MAX, ADDED_FIELDS_MAX, AccessLog, AccessLogError, AccessLogFormat, AccessLogOptions,
        AccessLogOutput, Body, BoxError, BudgetOptions, Claim, ClaimHints, ClusterFeed, Cors, EmbedError,
        EmbeddedBody, EmbeddedRouter, Exemption, FailureLimits, FixedAnswer, FrontDoor, HeaderChange,
        HeaderOptions, HeaderTemplate, HeaderTemplateError, HoldOptions, HostPattern, KeyPart, KeySource,
        LogPosition, LogPositionError, OutlierOptions, PathTemplate, PoolHold, PoolOptions, PoolSource,
        Problem, Proxy, ProxyOptions, ProxyReloader, RateLimit, RateLimitSubject, ReadConsistency, Reads,
        Reason, ReloadError, RouteError, RouteMatch, RouteOptions, RoutePolicy, Router, RouterError, Routers,
        RoutingOptions, SameSite, StartError, StickyCookie, StickySession, Stopped, TemplateError,
        UpstreamOptions, check_head, is_protected_header,
    };
};
const _: () = {
    use ringway_proxy::access_log::{
        AccessLog, AccessLogError, AccessLogFormat, AccessLogOptions, AccessLogOutput, CLOSE_TIME_MAX,
        FIELD_BYTES_MAX, TARGET_BYTES_MAX, rfc3339,
    };
};
const _: () = {
    use ringway_proxy::body::{Body, BoxError};
};
const _: () = {
    use ringway_proxy::claim::Claim;
};
const _: () = {
    use ringway_proxy::edge::{
        BindError, BodyIdle, CertificateFiles, ConnectionInfo, DrainOutcome, Drained, Edge, EdgeError,
        EdgeOptions, HEADER_BYTES_MAX_FLOOR, Http1Path, InspectedHeaders, OptionError, RequestBody,
        STREAMS_MAX_CEILING, TlsOptions, WORKERS_MAX, Wanted, WorkerFailure, WorkerId, WorkerService,
        check_address,
    };
};
const _: () = {
    use ringway_proxy::embed::{EMBEDDED_REQUESTS_MAX, EmbedError, EmbeddedBody, EmbeddedRouter, Stopped};
};
const _: () = {
    use ringway_proxy::error::Problem;
};
const _: () = {
    use ringway_proxy::hints::{ClaimHints, HINTS_MAX};
};
const _: () = {
    use ringway_proxy::key::{
        Head, RoutingHead, RoutingKey, Unroutable, client_address, routing_key, routing_key_of,
    };
};
const _: () = {
    use ringway_proxy::metrics::{
        ClaimHint, ControlSample, Durations, Family, HoldGuard, KeyRate, Kind, MethodClass, Metrics,
        Misdirected, NodeMetrics, NodeTraffic, Point, ROUTES_LABELLED_MAX, RegisterError, RouteLabel,
        TEXT_CONTENT_TYPE, TrafficTotals, UnknownOutcome, UpstreamConnectionGuard, WorkerMetrics,
    };
};
const _: () = {
    use ringway_proxy::metrics::control::{ControlSample, Family, Kind, Point};
};
const _: () = {
    use ringway_proxy::metrics::sampler::{KeyRate, SAMPLE_EVERY};
};
const _: () = {
    use ringway_proxy::metrics::worker::{
        BodyStall, ClaimHint, ConnectionEnd, ConnectionPhase, EdgeRejection, HandshakeFailure, HoldGuard,
        MethodClass, Misdirected, NODES_LABELLED_MAX, NodeMetrics, REASONS_LABELLED_MAX, RouteLabel,
        StatusClass, TunnelEnd, UnknownOutcome, UpstreamConnectionGuard, WorkerMetrics,
    };
};
const _: () = {
    use ringway_proxy::options::{
        FailureLimits, HeaderOptions, HoldOptions, KeyPart, KeySource, ProxyOptions, REPLAY_BYTES_MAX,
        ROUTES_MAX, ReadConsistency, Reads, RouteError, RouteMatch, RouteOptions, RoutingOptions,
        UpstreamOptions, may_be_upgrade,
    };
};
const _: () = {
    use ringway_proxy::router::{ClusterFeed, Router, RouterError, Routers};
};
const _: () = {
    use ringway_proxy::template::{HostPattern, PathTemplate, SEGMENTS_MAX, TemplateError};
};
const _: () = {
    use ringway_proxy::tls::{
        CertificateFiles, CertificateName, ClientAuthOptions, ClientCertificate, HandshakeError, NodeTls,
        Notice, TlsCell, TlsError, TlsOptions, UpstreamTls, UpstreamTlsOptions, check, check_authorities,
        check_certificate, check_dates, check_private_key, is_server_name, notices, validity,
    };
};
const _: () = {
    use ringway_route::{
        Access, AttemptOutcome, BudgetOptions, HealthView, HoldCapacity, HoldLimits, HoldRoom, Loads,
        NodeLoads, Outcome, Outlier, OutlierDetector, OutlierOptions, Pick, PickContext, PickOutcome,
        PickReason, Question, Reason, RetryBudget, Standing, Tried, TriedOwners, Verdict, VerdictContext,
        Why, pick, pick_stand_in, verdict,
    };
};
const _: () = {
    use ringway_route::budget::{BudgetOptions, RetryBudget};
};
const _: () = {
    use ringway_route::hold::{
        BACKOFF_MAX, BACKOFF_MIN, HoldCapacity, HoldLimits, HoldRoom, backoff, expired, expired_hold_reason,
    };
};
const _: () = {
    use ringway_route::outlier::{Outlier, OutlierDetector, OutlierOptions, SPARED_AFTER};
};
const _: () = {
    use ringway_route::reason::Reason;
};
const _: () = {
    use ringway_topology::{
        Algorithm, ClusterName, ClusterSettings, ClusterUuid, Epoch, Health, KEY_BYTES_MAX, KeyHasher, Map,
        MapDigest, Membership, MembershipDigest, MissingOwners, NODES_MAX, NameError, NodeEntry, NodeId,
        NodeIndex, Owner, OwnerRow, Ownership, Partition, PartitionCount, PartitionService, Phase, Placement,
        PlacementDigest, PlacementNode, PlacementParams, Plan, PlanDigest, ProxyRing, REPLICAS_MAX,
        RingNames, ServiceCounts, ServiceState, SnapshotCell, SnapshotReader, StoreId, TooFewPartitions,
        Weight, ZoneName,
    };
};
const _: () = {
    use ringway_topology::ids::{
        ClusterName, Epoch, HexError, NAME_BYTES_MAX, NameError, NodeId, NodeIndex, Owner, Partition,
        ZoneName,
    };
};
const _: () = {
    use ringway_topology::keyhash::KeyHasher;
};
const _: () = {
    use ringway_topology::map::{
        ClaimTable, Health, Location, Map, MapDigest, MissingOwners, NodeEntry, OwnerRow, Phase,
    };
};
const _: () = {
    use ringway_topology::membership::{Membership, MembershipDigest, PlacementNode, RingNames, Weight};
};
const _: () = {
    use ringway_topology::placement::{
        NodeLoad, Placement, PlacementDigest, PlacementParams, RING_NAME_BYTES_MAX, RING_POINTS_MAX,
        RingNameError, ServerRing, TokenRing,
    };
};
const _: () = {
    use ringway_topology::plan::{Movement, NodeChange, PartitionMove, Plan, PlanDigest};
};
const _: () = {
    use ringway_topology::service::{PartitionService, ServiceCounts, ServiceState};
};
const _: () = {
    use ringway_topology::settings::{
        Algorithm, CONTRACT_VERSION, ClusterSettings, EPSILON_PPM_DEFAULT, Ownership,
        PARTITIONS_PER_NODE_GOOD, PARTITIONS_PER_NODE_LEAST, PartitionCount, ProxyRing,
        TOKENS_PER_WEIGHT_DEFAULT, TooFewPartitions, UnknownAlgorithm,
    };
};
const _: () = {
    use ringway_topology::snapshot::{SnapshotCell, SnapshotReader};
};
