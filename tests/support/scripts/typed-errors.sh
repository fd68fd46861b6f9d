#!/bin/sh
# Fails if a public function, alias or trait of a product library has a string as its error type. A caller in another
# crate could only distinguish such errors by their text. Return a typed error, or make the item `pub(crate)`.
set -eu
cd "$(dirname "$0")/../../.."

string="(String|&('\\w+ )?str)"
result="Result<(?<nested>[^<>]|<(?&nested)*>)*, $string>"
public='pub (const |async |unsafe )*fn [^{]*?|pub type [^;]*?|pub trait ((?!\n})[\s\S])*?'

# The CLI is not a library, and test doubles are not part of the product.
found=$(grep -rPzo --include='*.rs' --exclude-dir=cli --exclude-dir=ui --exclude-dir=target --exclude-dir=fuzz \
    --exclude-dir=testing --exclude-dir=tests --exclude=testing.rs --exclude=tests.rs \
    "($public)$result|type Err(or)? = $string;" control csi hugepages perf proto spdk-engine | tr '\0' '\n')
if [ -n "$found" ]; then
    printf '%s\n' "$found" "error: these public items need a typed error instead of a string" >&2
    exit 1
fi
