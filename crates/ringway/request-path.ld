/* Places the functions of an HTTP/1.1 request side by side, so that a request after a pause loads few pages.
   The patterns match mangled names. A missing or stale pattern costs only speed: `cargo xtask instructions` then counts
   more `code-pages`. */
SECTIONS {
  .text.request : {
    *(
      /* the runtime */
      .text.*Timespec*now* .text.*sub_timespec*
      .text.*tokio*Driver*park* .text.*tokio*Driver*turn* .text.*signal*Driver*process* .text.*process_at_time*
      .text.*current_thread*Context?park* .text.*Context*park_internal* .text.*Context?run_task*
      .text.*current_thread*Schedule*schedule* .text.*Core?next_task* .text.*Inject*pop*
      .text.*task?waker*wake_by_ref* .text.*task?raw?schedule* .text.*raw_waker* .text.*register_by_ref*
      .text.*ScheduledIo?wake* .text.*Registration*poll_ready* .text.*poll_read_priv* .text.*TcpStream?try_read*
      .text.*Sleep?reset* .text.*Sleep*Future*poll* .text.*read_buf*ReadBuf*poll*
      .text.*TaskLoop*poll* .text.*RunQueue?push* .text.*TaskWaker*Wake*wake* .text.*Registration?try_io*

      /* buffers and parsers */
      .text.*PooledBuffer?ensure* .text.*PooledBuffer?recycle* .text.*buffers?copy*
      .text.*http1??output_buffer* .text.*static_drop* .text.*shared_v_drop* .text.*shared_v_clone*
      .text.*BytesMut?split_to* .text.*BytesMut*Drop*drop*
      .text.*8httparse* .text.*converts?from_utf8* .text.*io?error*Error?kind*
      .text.*avx2?memchr?One* .text.*memchr_raw?find_avx2* .text.*memchr_aligned*
      .text.*Uri??from_shared* .text.*PathAndQuery??from_shared* .text.*Method??from_bytes*
      .text.*HeadFraming?read* .text.*fields?is_host* .text.*Uri??from_maybe_shared*
      .text.*Bytes?slice* .text.*Bytes?truncate* .text.*bytes..Bytes*Buf*advance*

      /* the edge */
      .text.*Transport*write_last* .text.*Http1Wire*poll_read* .text.*Http1Wire*poll_broken* .text.*request?parse_in*
      .text.*RequestGate*enter* .text.*edge?http1?send* .text.*edge?http1?response*

      /* the router */
      .text.*Arrival?route* .text.*matching?matches* .text.*match_segments* .text.*HeaderFindings?of*
      .text.*first_matching_candidate* .text.*MatchIndex?lookup*
      .text.*method..Inner*eq* .text.*AttemptHeaders*put* .text.*Router*WorkerService*wants*
      .text.*arc_swap*revalidate* .text.*RouterCore*finish* .text.*HeaderMap*3get* .text.*RoutedRequest?open*
      .text.*ReplayableBody?new* .text.*ringway_http*Body*size_hint* .text.*OutlierDetector?admits*

      /* the connection to the backend */
      .text.*UpstreamPools?pooled* .text.*ConnectionLease?release*
      .text.*UpstreamCall?poll_head* .text.*UpstreamBody??poll_frame* .text.*UpstreamHeadReader?read*

      /* destructors */
      .text.*drop_in_place????http..* .text.*drop_in_place*header..map..*
      .text.*drop_in_place*body..Body?GT* .text.*drop_in_place*UpstreamBody* .text.*drop_in_place*UpstreamUpload*
      .text.*drop_in_place*ResponseWriter* .text.*drop_in_place*AdmittedRequest* .text.*drop_in_place*..exchange..*
      .text.*drop_in_place*proxy..serve..* .text.*drop_in_place*forward..forward..* .text.*drop_in_place*WriteId*
      .text.*drop_in_place*..arrival..*
      .text.*drop_in_place*RoutedRequest* .text.*drop_in_place*PooledTimer* .text.*drop_in_place*IdleConnection*
      .text.*drop_in_place*Http1Connection* .text.*drop_in_place*attempts..run* .text.*drop_in_place*send..send*
    )
    /* the futures, which are long */
    *(
      .text.*connection?drive* .text.*serve??serve_request* .text.*attempts?run* .text.*Forwarding*7attempt*
      .text.*attempts?send?send* .text.*within_limits* .text.*forward?forward*
      .text.*connection??Http*5serve* .text.*Http1Connection*5serve*
    )
  }
} INSERT BEFORE .text;
