// This program evaluates CEL as Kubernetes does. It reads one expression a line, as a JSON string, and prints one JSON
// value for each: the result, or an object with the key "refused" or "failed".
package main

import (
	"encoding/json"
	"fmt"
	"os"

	"github.com/google/cel-go/cel"
	"k8s.io/apimachinery/pkg/util/version"
	"k8s.io/apiserver/pkg/cel/environment"
)

func outcome(env *cel.Env, expression string) any {
	tree, issues := env.Compile(expression)
	if issues.Err() != nil {
		return map[string]string{"refused": issues.Err().Error()}
	}
	program, err := env.Program(tree)
	if err != nil {
		return map[string]string{"refused": err.Error()}
	}
	value, _, err := program.Eval(cel.NoVars())
	if err != nil {
		return map[string]string{"failed": err.Error()}
	}
	if flag, isFlag := value.Value().(bool); isFlag {
		return flag
	}
	return fmt.Sprint(value.Value())
}

func main() {
	env := environment.MustBaseEnvSet(version.MajorMinor(1, 37)).NewExpressionsEnv()
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for input.More() {
		var expression string
		if err := input.Decode(&expression); err != nil {
			panic(err)
		}
		if err := output.Encode(outcome(env, expression)); err != nil {
			panic(err)
		}
	}
}
