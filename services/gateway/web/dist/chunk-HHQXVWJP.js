import{e as o}from"./chunk-CL6MNPZ6.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
