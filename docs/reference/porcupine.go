// Checks a history of the simulator with Porcupine. simulator.md shows how to run it.
package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// The state maps each key that has a value to that value.
type state = map[string]any

// step returns the states that an operation can leave. If its outcome is unknown, it may have had no effect.
func step(before, input, output any) []any {
	result := output.(map[string]any)
	var after []any
	if result["unknown"].(bool) {
		after = append(after, before)
	}
	for key, value := range result["reads"].(map[string]any) {
		if before.(state)[key] != value {
			return after
		}
	}
	changed := maps.Clone(before.(state))
	for key, value := range input.(map[string]any)["writes"].(map[string]any) {
		changed[key] = value
		if value == nil {
			delete(changed, key)
		}
	}
	return append(after, changed)
}

// partition puts two operations into one part if they share a key, directly or through transactions.
func partition(history []porcupine.Operation) (parts [][]porcupine.Operation) {
	joined := map[string]string{}
	root := func(key string) string {
		for joined[key] != "" {
			key = joined[key]
		}
		return key
	}
	first := make([]string, len(history))
	for i, op := range history {
		for _, values := range []any{op.Input.(map[string]any)["writes"], op.Output.(map[string]any)["reads"]} {
			for key := range values.(map[string]any) {
				if first[i] == "" {
					first[i] = key
				} else if root(key) != root(first[i]) {
					joined[root(key)] = root(first[i])
				}
			}
		}
	}
	byRoot := map[string][]porcupine.Operation{}
	for i, op := range history {
		byRoot[root(first[i])] = append(byRoot[root(first[i])], op)
	}
	for _, part := range byRoot {
		parts = append(parts, part)
	}
	return parts
}

func main() {
	var file struct{ Operations []porcupine.Operation }
	if err := json.NewDecoder(os.Stdin).Decode(&file); err != nil || len(file.Operations) == 0 {
		fmt.Fprintln(os.Stderr, "no history on standard input:", err)
		os.Exit(2)
	}
	model := porcupine.NondeterministicModel{
		Partition: partition,
		Init:      func() []any { return []any{state{}} },
		Step:      step,
		Equal:     func(a, b any) bool { return maps.Equal(a.(state), b.(state)) },
	}
	verdict := porcupine.CheckOperationsTimeout(model.ToModel(), file.Operations, time.Minute)
	fmt.Printf("%d operations: %s\n", len(file.Operations), verdict)
	if verdict != porcupine.Ok {
		os.Exit(1)
	}
}
