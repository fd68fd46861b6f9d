// This command checks that a history of reads and writes is linearizable, with the independent checker Porcupine.
//
//	linearizability <HISTORY
//
// The history has one JSON object per line. Each block is a register that starts at zero, and every write has a unique
// value. The exit code is 0 if the history is linearizable, 1 if it is not, and 3 if there is no result.
package main

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// timeout limits the search in one block.
const timeout = 5 * time.Minute

// operation is a line of the history. Times are in nanoseconds on one monotonic clock.
type operation struct {
	Block uint64
	Write bool
	Value uint64
	Start int64
	// End is null for a write with an unknown outcome, which may take effect at any later time, or never.
	End *int64
}

var register = porcupine.Model{
	Init: func() any { return uint64(0) },
	Step: func(state, input, _ any) (bool, any) {
		op := input.(operation)
		if op.Write {
			return true, op.Value
		}
		return state == op.Value, state
	},
}

// byBlock splits the history into its registers. It omits each write with an unknown outcome whose value no read has
// returned. That does not change the result, because such a write can always be ordered last, but each one would double
// the search.
func byBlock(history []operation) map[uint64][]porcupine.Operation {
	wasRead := map[uint64]bool{}
	for _, op := range history {
		if !op.Write {
			wasRead[op.Value] = true
		}
	}
	blocks := map[uint64][]porcupine.Operation{}
	for _, op := range history {
		end := int64(math.MaxInt64)
		if op.End != nil {
			end = *op.End
		} else if !wasRead[op.Value] {
			continue
		}
		blocks[op.Block] = append(blocks[op.Block], porcupine.Operation{Input: op, Call: op.Start, Return: end})
	}
	return blocks
}

func exit(code int, format string, arguments ...any) {
	fmt.Printf(format+"\n", arguments...)
	os.Exit(code)
}

func main() {
	var history []operation
	for decoder := json.NewDecoder(os.Stdin); decoder.More(); {
		var op operation
		if err := decoder.Decode(&op); err != nil {
			exit(3, "cannot read operation %d of the history: %v", len(history)+1, err)
		}
		history = append(history, op)
	}
	if len(history) == 0 {
		exit(3, "the history on standard input is empty")
	}
	for block, operations := range byBlock(history) {
		switch porcupine.CheckOperationsTimeout(register, operations, timeout) {
		case porcupine.Illegal:
			exit(1, "the %d operations on block %d are not linearizable", len(operations), block)
		case porcupine.Unknown:
			exit(3, "the check of block %d did not finish in %v; record a shorter history", block, timeout)
		}
	}
	exit(0, "the %d operations are linearizable", len(history))
}
