// Package v1 defines the kind Notebook and its admission webhooks.
package v1

import (
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	clientgoscheme "k8s.io/client-go/kubernetes/scheme"
)

// GroupVersion is the API of notebooks.
var GroupVersion = schema.GroupVersion{Group: "example.quarterdeck.io", Version: "v1"}

// Notebook is a server with worker pods.
type Notebook struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`

	Spec   NotebookSpec   `json:"spec"`
	Status NotebookStatus `json:"status,omitzero"`
}

// NotebookSpec is what the user wants.
type NotebookSpec struct {
	Workers  int    `json:"workers"`
	Greeting string `json:"greeting,omitempty"`
}

// NotebookStatus is what the operator has seen.
type NotebookStatus struct {
	ObservedGeneration int64 `json:"observedGeneration"`
	// Ready tells whether the server's pod is ready.
	Ready bool `json:"ready"`
}

// NotebookList is a list of notebooks.
type NotebookList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitempty"`

	Items []Notebook `json:"items"`
}

// DeepCopyObject implements runtime.Object.
func (n *Notebook) DeepCopyObject() runtime.Object {
	copied := *n
	n.ObjectMeta.DeepCopyInto(&copied.ObjectMeta)
	return &copied
}

// DeepCopyObject implements runtime.Object.
func (l *NotebookList) DeepCopyObject() runtime.Object {
	copied := &NotebookList{TypeMeta: l.TypeMeta, ListMeta: *l.ListMeta.DeepCopy()}
	for i := range l.Items {
		copied.Items = append(copied.Items, *l.Items[i].DeepCopyObject().(*Notebook))
	}
	return copied
}

// NewScheme returns a scheme with Kubernetes' kinds and Notebook.
func NewScheme() *runtime.Scheme {
	scheme := runtime.NewScheme()
	if err := clientgoscheme.AddToScheme(scheme); err != nil {
		panic(err) // only kinds with the same name can cause this
	}
	scheme.AddKnownTypes(GroupVersion, &Notebook{}, &NotebookList{})
	metav1.AddToGroupVersion(scheme, GroupVersion)
	return scheme
}
