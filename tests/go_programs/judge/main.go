// Judge answers questions with Go's own libraries. Each line of its input and of its output is a JSON value.
package main

import (
	"bufio"
	"encoding/json"
	"log"
	"os"
	"regexp"

	kjson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/client-go/util/jsonpath"
)

// find evaluates a path as kube-apiserver does for a printer column. It returns nil if the path is invalid.
func find(text string, object any) []any {
	path := jsonpath.New("column").AllowMissingKeys(true)
	if path.Parse("{"+text+"}") != nil {
		return nil
	}
	found := []any{}
	if results, err := path.FindResults(object); err == nil {
		for _, value := range results[0] {
			found = append(found, value.Interface())
		}
	}
	return found
}

// match returns the first match in each text, with the text before it. It returns nil if the pattern is invalid.
func match(pattern string, texts []any) []any {
	compiled, err := regexp.Compile(pattern)
	if err != nil {
		return nil
	}
	found := make([]any, len(texts))
	for i, one := range texts {
		text := one.(string)
		if at := compiled.FindStringIndex(text); at != nil {
			found[i] = []string{text[:at[0]], text[at[0]:at[1]]}
		}
	}
	return found
}

func main() {
	lines, answers := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	for lines.Scan() {
		var asked map[string]any
		if err := kjson.Unmarshal(lines.Bytes(), &asked); err != nil {
			log.Fatal(err)
		}
		var answer []any
		if pattern, ok := asked["pattern"].(string); ok {
			answer = match(pattern, asked["texts"].([]any))
		} else {
			answer = find(asked["path"].(string), asked["object"])
		}
		if err := answers.Encode(answer); err != nil {
			log.Fatal(err)
		}
	}
}
