# shellcheck shell=bash
follow '1. Create the class'
follow '2. Create a PVC'
follow '3. Check the volume'
is "minInSync" "$(kubectl -n addax-system get volumes.addax.io -o 'jsonpath={.items[*].spec.minInSync}')" 2
follow Undo
all_is_gone
