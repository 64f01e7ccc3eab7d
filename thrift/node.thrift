// The protocol between nodes on the meta, data and heartbeat ports: framed, strict binary Thrift.
// A connection must start with `hello`; any other message before it is refused.

// The first message of a connection. A repeated one is a liveness probe. `version` is the version of this protocol.
struct Hello {
  1: required i32 version;
  2: required i32 node;            // identifier of the sender, 0 while it has none
  3: required binary incarnation;  // random value chosen when the node's directories were created
  4: required string purpose;      // which of the sender's streams this is, e.g. "data"
  5: optional string cluster;      // cluster name
  6: optional i64 start;           // the sender's start number
  7: optional binary nonce;        // random challenge, if the sender has a cluster secret
  8: optional binary proof;        // proof that the sender has the secret, in the second hello
  9: optional binary introduction; // which cluster the sender belongs to, and which member it wants to reach
}

// The status of one part of a call. `kind`: 0 plain, 1 not the leader, 2 moved, 3 stale schema, 4 outcome unknown.
struct Failure {
  1: required i32 code;            // status code, 200 for a part that succeeded
  2: optional string message;
  3: optional i32 kind;
  4: optional i32 leader;          // node identifier, with kind 1
}

struct Answer {
  1: required i32 code;            // 200, or the status code of the failure
  2: optional string message;
  3: optional binary body;         // with code 200
  4: optional i32 leader;
  5: optional i32 kind;
  6: optional list<Failure> parts; // one entry per part of the call, in order
  7: optional binary introduction; // the receiver's, when it accepts a hello that has one
}

service NodeService {
  Answer hello(1: Hello hello);

  // The Raft messages of all groups for this peer from one event loop turn. Raft itself resends lost ones.
  oneway void raft(1: binary batch);

  // Any request that has a response. Responses may arrive in any order.
  Answer call(1: string method, 2: binary body);
}
