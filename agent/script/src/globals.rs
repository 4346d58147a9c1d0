//! Lists the global names that a script can use, so that `disco` can warn about undefined names
//! without running the script.

use crate::child::GLOBALS_ON_DEMAND;

const OF_DISCO: &str = "Cluster Provider LocalProvider AwsProvider HostsProvider ScriptProvider \
    FileStorage console delay ask ENV fetch run setTimeout clearTimeout every disco secret";
const OF_ECMASCRIPT: &str = "globalThis Infinity NaN undefined eval isFinite isNaN parseFloat \
    parseInt decodeURI decodeURIComponent encodeURI encodeURIComponent escape unescape \
    AggregateError Array ArrayBuffer Atomics BigInt BigInt64Array BigUint64Array Boolean DataView \
    Date Error EvalError FinalizationRegistry Float32Array Float64Array Function Int8Array \
    Int16Array Int32Array Iterator JSON Map Math Number Object Promise Proxy RangeError \
    ReferenceError Reflect RegExp Set SharedArrayBuffer String Symbol SyntaxError TypeError \
    TypedArray Uint8Array Uint8ClampedArray Uint16Array Uint32Array URIError WeakMap WeakRef WeakSet";

/// Returns the names of all globals: Disco's, ECMAScript's, and those that are loaded on demand.
pub fn globals() -> impl Iterator<Item = &'static str> {
    let on_demand = GLOBALS_ON_DEMAND.split(' ').filter_map(|entry| entry.rsplit('.').next());
    OF_DISCO.split(' ').chain(OF_ECMASCRIPT.split(' ')).chain(on_demand)
}
