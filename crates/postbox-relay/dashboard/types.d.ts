// The API's responses, as openapi.json describes them, and the chart library's global.

/// <reference types="uplot" />

interface Session {
  version: string;
  can_change: boolean;
  has_token: boolean;
  shows_payloads: boolean;
  lists_only_stored_events: boolean;
  streams: string[];
  queue_streams: string[];
  consumers: string[];
  has_tenants?: true;
  tenant?: string;
}

/** What a page gets. The signal is aborted when the user leaves the page. */
interface Page {
  root: HTMLElement;
  parameters: URLSearchParams;
  session: Session;
  signal: AbortSignal;
}

interface Failure {
  error: string;
  hint: string | null;
}

type Severity = "ok" | "warning" | "failing";

interface Problem {
  severity: Severity;
  stream: string | null;
  code: string;
  message: string;
  hint: string | null;
}

interface Shard {
  shard: number;
  owner: string | null;
  oldest_unpublished_s: number | null;
  last_settled_s: number | null;
  pending: number;
  pending_is_estimate: boolean;
  retry: number;
  waiting: number;
  delayed: number;
  dead: number;
  replay: number;
}

interface Pause {
  since: string;
  who: string;
  why: string | null;
}

interface Stream {
  name: string;
  source: string | null;
  sink: string | null;
  paused: Pause | null;
  shards: Shard[];
}

interface Consumer {
  consumer: string;
  source: string | null;
  from: string;
  receiver: string | null;
  backlog: number | null;
  lag_s: number | null;
  pending: number;
  retry: number;
  waiting: number;
  early: number;
  dead: number;
  late: number;
  estimated: string[];
  duplicates: number;
  last_applied_s: number | null;
  paused: Pause | null;
  handler_pause: { reason: string; until: string } | null;
  never_arrived: string[];
  is_copy: boolean;
  may_replace: string | null;
  lacks_worker: boolean;
  workers: WorkerStatus[] | null;
  running: Running[] | null;
  unhandled: number | null;
  aside: number | null;
  failures: number | null;
  ignored: number | null;
}

interface WorkerStatus {
  name: string;
  is_alive: boolean;
  concurrency: number;
  uptime_s: number;
  last_seen_s: number;
}

interface Running {
  worker: string | null;
  event_id: string;
  event_type: string;
  duration_s: number;
}

interface Schedule {
  schedule: string;
  source: string | null;
  cron: string;
  zone: string;
  event_type: string;
  next_at: string | null;
}

interface Overview {
  health: Severity;
  problems: Problem[];
  streams: Stream[];
  consumers: Consumer[];
  schedules: Schedule[];
}

type TenantState = "failing" | "late" | "warning" | "paused" | "ok";

interface TenantRow {
  name: string;
  state: TenantState;
  problem: string | null;
  lag_s: number | null;
  pending: number | null;
  retry: number | null;
  dead: number | null;
  relay: string | null;
}

interface TenantSummary {
  at: string | null;
  is_surveying: boolean;
  health: Severity;
  problems: Problem[];
  states: Record<TenantState, number>;
  totals: { tenants: number; lag_s: number | null; pending: number; retry: number; dead: number };
  tenants: TenantRow[];
  has_more: boolean;
}

interface Measures {
  rate: number | null;
  lag_s: number;
  latency_s: number | null;
  retry: number;
  dead: number;
}

interface Point {
  at_ms: number;
  streams: Record<string, Measures>;
  consumers: Record<string, Measures>;
}

interface EventSummary {
  event_id: string;
  event_type: string;
  aggregate_type: string;
  aggregate_id: string;
  written_at: string;
  due_at: string | null;
}

interface Listed extends EventSummary {
  stream: string;
  state: string;
  attempts: number;
  error: string | null;
}

interface ConsumerState {
  consumer: string;
  state: string;
  attempts: number;
  error: string | null;
}

interface Trace {
  stream: string;
  state: string;
  written_at: string;
  published_at: string | null;
  relay: string | null;
  attempts: number;
  error: string | null;
  stack: string | null;
  operator: string | null;
  next_attempt_at: string | null;
  waits_for: string | null;
  waiting: number;
}

interface Attempt {
  stream: string;
  at: string;
  attempts: number;
  state: string;
  relay: string | null;
  error: string;
}

interface EventDetail extends EventSummary {
  aggregate_seq: number | null;
  schema_version: number;
  content_type: string;
  destination: string | null;
  headers: unknown;
  payload: string | null;
  payload_base64: string | null;
  payload_bytes: number | null;
  payload_hidden: boolean;
  streams: Trace[];
  failures: Attempt[];
}

interface DeadGroup {
  id: string;
  stream: string;
  error: string;
  stack: string | null;
  count: number;
  event_types: string[];
  oldest_written_at: string;
  newest_written_at: string;
}

interface Operation {
  id: number;
  at: string;
  verb: string;
  stream: string;
  selection: string;
  events: number;
  who: string;
  why: string | null;
}

type Verb = "retry" | "discard" | "replay";
type Child = Node | string | null | false | undefined;

/** The response of each GET route that the pages use. */
interface Responses {
  session: Session;
  tenants: TenantSummary;
  overview: Overview;
  series: { points: Point[] };
  events: { events: Listed[]; consumer_states: Record<string, ConsumerState[]>; has_more: boolean; errors: Failure[] };
  [event: `events/${string}`]: EventDetail;
  "dead-letters": { groups: DeadGroup[]; is_truncated: boolean; errors: Failure[] };
  operations: { operations: Operation[]; has_more: boolean; errors: Failure[] };
  [preview: `operations/${string}`]: {
    total: number;
    affected: Record<string, number>;
    unaffected: Record<string, number>;
    overtaken: number;
    fingerprint?: string;
    notes?: string[];
  };
}
